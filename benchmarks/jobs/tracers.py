"""The jobs under a tool that listens to all engines. Sentry cannot be removed again, so each tool gets a process."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from multiprocessing.connection import Connection as Pipe

import psycopg
from sqlalchemy import Connection, Engine, event

from benchmarks.harness.releases import start_process
from benchmarks.jobs.features import ModelJobs
from benchmarks.jobs.job import Clients, Job, open_clients
from benchmarks.jobs.measurement import Meter, Result, UnequalWorkError
from benchmarks.jobs.service_models import Customer
from tools.archives import ROOT


def _start_timer() -> None:
    @event.listens_for(Engine, "before_cursor_execute")
    def start(connection: Connection, *_: object) -> None:
        connection.info["started"] = time.monotonic()

    @event.listens_for(Engine, "after_cursor_execute")
    def stop(connection: Connection, *_: object) -> None:
        connection.info["duration"] = time.monotonic() - connection.info["started"]


def _start_opentelemetry() -> None:
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
    from opentelemetry.sdk.trace import TracerProvider

    SQLAlchemyInstrumentor().instrument(tracer_provider=TracerProvider(), skip_dep_check=True)


def _start_sentry() -> None:
    import sentry_sdk

    class DiscardingTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope: object) -> None:
            """Send nothing."""

    sentry_sdk.init("http://key@127.0.0.1/1", transport=DiscardingTransport())


_TRACERS: dict[str, Callable[[], None]] = {
    "query timer": _start_timer,
    "OpenTelemetry": _start_opentelemetry,
    "Sentry": _start_sentry,
}


def list_jobs(clients: Clients) -> Iterator[Job]:
    for tracer in _TRACERS:
        jobs = ModelJobs(tracer, clients, Customer)
        chosen = [jobs.define_get(), jobs.define_edit(), jobs.define_add()]
        if tracer != "query timer":
            chosen += [jobs.define_add_many(), jobs.define_edit_many()]
        for job in chosen:
            yield replace(job, tracer=tracer)


def _serve(pipe: Pipe, url: str, tracer: str) -> None:
    logging.getLogger("mesh_storage").setLevel(logging.ERROR)
    _TRACERS[tracer]()
    with open_clients(url) as clients, psycopg.connect(url, autocommit=True) as connection, asyncio.Runner() as runner:
        jobs = {job.name: job for job in list_jobs(clients)}
        meter = Meter(connection, runner)
        for name, seconds in iter(pipe.recv, None):
            try:
                pipe.send(meter.measure(jobs[name], seconds))
            except UnequalWorkError as error:
                pipe.send(error)


class IsolatingMeter:
    """Measures a job in the process of its tracer, or with `meter` if it has none. `stack` ends those processes."""

    def __init__(self, meter: Meter, url: str, stack: ExitStack) -> None:
        self._meter = meter
        self._url = url
        self._stack = stack
        self._pipes: dict[str, Pipe] = {}

    def measure(self, job: Job, seconds: float) -> Result:
        if job.tracer is None:
            return self._meter.measure(job, seconds)
        if job.tracer not in self._pipes:
            process, pipe = start_process(ROOT, _serve, self._url, job.tracer)
            self._stack.callback(process.join)
            self._stack.callback(pipe.send, None)
            self._pipes[job.tracer] = pipe
        pipe = self._pipes[job.tracer]
        pipe.send((job.name, seconds))
        result: Result | UnequalWorkError = pipe.recv()
        if isinstance(result, UnequalWorkError):
            raise result
        return result
