"""PostgreSQL support that the sync and async APIs share: statements, connection arguments, types and transaction rules.

The pool, connections and transactions that use this code are in `aio/_postgres/`.
"""
