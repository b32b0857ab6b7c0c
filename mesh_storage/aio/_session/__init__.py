"""The Session of a unit of work and its parts. `_mapping/session/` has the code that needs no transaction."""
