"""The ways in which a model repository executes a call, after it has validated the arguments.

`base.py` has the methods of every path, and `choice.py` chooses one for each call.
"""
