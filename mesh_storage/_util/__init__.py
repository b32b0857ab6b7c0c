"""Small utilities that do not depend on the database: clock, backoff, durations, redaction and fork safety."""
