"""The ways in which a model repository executes a call, after it has validated the arguments.

`fast.py` reads with precompiled SQL, and `session.py` sends the session's own queries. `writer.py` writes objects with
its flush, and `array_writer.py` writes plain ones without it.
"""
