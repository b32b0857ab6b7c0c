"""psycopg's undocumented APIs. Its generators and wait functions are re-exported, because a wrapper costs a call."""

from psycopg.abc import PQGen
from psycopg.errors import error_from_result
from psycopg.generators import execute
from psycopg.waiting import READY_R, READY_W, WAIT_R, WAIT_W, Ready, Wait, wait, wait_async, wait_poll

__all__ = ["READY_R", "READY_W", "WAIT_R", "WAIT_W", "PQGen", "Ready", "Wait"]
__all__ += ["error_from_result", "execute", "wait", "wait_async", "wait_poll"]
