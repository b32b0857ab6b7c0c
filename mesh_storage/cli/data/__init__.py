"""The commands that show and change data. They use only the public API."""
