"""The sync version of `aio/_leases/`, generated from that package."""
