"""Precompiled writes of plain rows, which replace SQLAlchemy's flush.

`plain_models.py` and `flush_plan.py` decide when they apply. `statements.py` compiles the SQL that a flush would send,
and `row_binding.py` gives it the values of objects. `arrays.py` has the statements that write a fleet of meshes, nodes
or routes at once.
"""
