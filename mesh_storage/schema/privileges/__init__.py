"""The privileges that service, reader and maintenance roles need, and how migrations keep them current."""
