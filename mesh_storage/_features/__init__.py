"""The SQL and types of each feature, such as the message queue. Both APIs share them.

The I/O of the features is in `aio/_features/`, and their repositories are in `aio/repositories/`.
"""
