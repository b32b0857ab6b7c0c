"""The commands that show and change data. They reach the database only through the public API."""
