"""The sync version of `aio/_features/cache/`, generated from that package."""
