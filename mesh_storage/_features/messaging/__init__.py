"""Types, options and SQL statements of the message queue.

The repository is `aio/repositories/messages.py`, and the consumer loop is `aio/_loops/consumer.py`.
"""
