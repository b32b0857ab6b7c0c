"""The code that differs between tasks and threads, and is therefore written once for each API."""
