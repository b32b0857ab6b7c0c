"""The sync version of `aio/_features/queue/`, generated from that package."""
