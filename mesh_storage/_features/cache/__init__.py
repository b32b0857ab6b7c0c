"""The parts of the Redis cache that the sync and async APIs share: encoding, invalidation and client setup."""
