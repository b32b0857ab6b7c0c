"""The sync version of `aio/_features/leases/`, generated from that package."""
