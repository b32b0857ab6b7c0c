"""Convert objects to rows and back: model metadata, validation, row loading and pagination.

`fast_path/` executes the calls of a model repository as precompiled SQL, if its allowlist permits that. `session_path/`
executes the others through a SQLAlchemy Session, and supports `uow.session`.
"""
