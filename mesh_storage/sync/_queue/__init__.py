"""The sync version of `aio/_queue/`, generated from that package."""
