"""The sync version of `aio/_citus/`, generated from that package."""
