"""Precompiled writes of plain rows, which replace SQLAlchemy's flush where `models.py` and `flush_plan.py` admit it.

`statements.py` compiles the SQL that a flush would send, and `rows.py` gives it the values of objects. `arrays.py` has
the statements that write a fleet of meshes, nodes or routes at once.
"""
