"""Connection setup: URL parsing, connection arguments, session settings and timeouts."""
