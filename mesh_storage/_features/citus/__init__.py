"""Where a Citus cluster stores each row, and how to reach one worker. The I/O is in `aio/_features/citus/`."""
