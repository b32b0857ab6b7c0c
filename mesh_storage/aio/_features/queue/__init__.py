"""The I/O of the message queue: claims, settlement, listings, consumers and long polls."""
