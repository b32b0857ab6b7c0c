"""Small utilities that do not depend on the database: clock, backoff, argument checks, threads and fork safety."""
