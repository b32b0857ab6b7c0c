"""Give Gunicorn's worker the options of uvicorn that long polls need. This needs the package uvicorn-worker."""

from uvicorn_worker import UvicornWorker


class Worker(UvicornWorker):
    CONFIG_KWARGS = UvicornWorker.CONFIG_KWARGS | {"loop": "asyncio", "timeout_graceful_shutdown": 4}
