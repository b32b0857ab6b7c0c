"""The sync version of `aio/_features/changes/`, generated from that package."""
