"""The ways in which a model repository executes a call, after it has validated the arguments.

`fast.py` reads detached objects with precompiled SQL, and `precompiled.py` adds them to `uow.session`. `session.py`
sends the session's own queries. `writer.py` writes objects with its flush, and `array_writer.py` plain ones without.
"""
