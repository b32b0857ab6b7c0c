"""The undocumented APIs of psycopg and SQLAlchemy with which statements are executed. See `_adapters/` for the rest."""
