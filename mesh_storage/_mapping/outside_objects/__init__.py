"""Track the objects that a transaction uses although they are outside its Session, such as the argument of `put`.

`caller_objects.py` holds them. A rollback restores them from `snapshots.py`, and the other modules refuse a commit, a
retry or a copy that would lose or repeat an edit.
"""
