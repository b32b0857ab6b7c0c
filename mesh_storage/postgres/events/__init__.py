"""SQLAlchemy engine and pool events, which the library emits itself because it has its own pool and execution path."""
