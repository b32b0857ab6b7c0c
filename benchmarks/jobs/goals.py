"""The CPU ratios that some jobs should reach. A goal is printed next to the figure, and fails nothing."""

GOALS = {
    "get, edit JSON": 0.55,
    "run: get, edit versioned": 0.55,
    "put_many 1,000 items": 0.9,
    "uow.session: 100 JSON queries, holding 2,000 JSON": 4,
    "50 commits, holding 2,000 JSON": 4,
    "listener: get, edit": 0.9,
    "listener: edit 500": 0.9,
    "listener: direct delete": 2,
    "listener: delete 100, flushing each": 2,
    "soft deletion: edit 500": 0.25,
    "OpenTelemetry: add": 0.85,
    "OpenTelemetry: edit 500": 0.25,
    "Sentry: add": 0.85,
    "Sentry: edit 500": 0.25,
}
