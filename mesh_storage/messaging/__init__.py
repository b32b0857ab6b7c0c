"""Types, options and SQL of messages and their delivery.

The repository is `aio/repositories/messages.py`, and the consumer loop is `aio/consumer.py`.
"""
