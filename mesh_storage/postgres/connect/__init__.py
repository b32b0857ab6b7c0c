"""How a connection is established: URL parsing, connection arguments, session settings and timeouts."""
