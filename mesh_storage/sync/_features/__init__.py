"""The sync version of `aio/_features/`, generated from that package."""
