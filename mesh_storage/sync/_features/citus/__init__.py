"""The sync version of `aio/_features/citus/`, generated from that package."""
