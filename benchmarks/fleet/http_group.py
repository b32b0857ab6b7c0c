"""Start and restart the HTTP processes of a run."""

import resource
import signal
import socket
import time
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

from benchmarks.fleet.plan import HOST, Plan
from benchmarks.harness import processes
from benchmarks.harness.releases import start_process

_PATIENCE_S = 60
_SPARE_FILES = 500


class FileLimitError(SystemExit):
    """The fleet needs more open files than a process may have."""


class HttpGroup:
    """The uvicorn processes of a run, each on its own port."""

    def __init__(self, stack: ExitStack, url: str, plan: Plan, release: Path) -> None:
        _raise_file_limit(plan)
        self._release = release
        self._stack = stack
        self._url = url
        self._plan = plan
        self._retired_cpu = 0.0
        self.ports = [self._reserve_port() for _ in range(plan.http)]
        self._processes = {port: self._start(port) for port in self.ports}

    @property
    def pids(self) -> list[int]:
        """The ids of the current processes."""
        return [process.pid or 0 for process in self._processes.values()]

    def read_cpu(self) -> float:
        """Return the CPU seconds of the current and the replaced processes."""
        return self._retired_cpu + sum(map(processes.cpu, self.pids))

    def wait_until_ready(self) -> None:
        """Wait until every process accepts connections."""
        deadline = time.monotonic() + _PATIENCE_S
        for port, process in self._processes.items():
            while True:
                with suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
                    break
                if not process.is_alive() or time.monotonic() > deadline:
                    raise RuntimeError("an HTTP process is not serving: see its traceback above")
                time.sleep(0.05)

    def restart(self, port: int) -> float:
        """End a process with SIGTERM, wait for its replacement, and return the time at which the old one ended."""
        begun = time.monotonic()
        process = self._processes[port]
        self._retired_cpu += processes.cpu(process.pid or 0)
        process.terminate()
        process.join(_PATIENCE_S)
        if process.exitcode not in (0, -signal.SIGTERM):
            raise RuntimeError(f"an HTTP process did not stop cleanly after SIGTERM: exit code {process.exitcode}")
        stopping = time.monotonic() - begun
        self._processes[port] = self._start(port)
        self.wait_until_ready()
        print(f"restarted an HTTP process in {time.monotonic() - begun:.1f} s ({stopping:.1f} s to stop)", flush=True)
        return begun + stopping

    def _reserve_port(self) -> int:
        """Bind a port without listening, so that the kernel gives it to no other socket during a restart."""
        reservation = self._stack.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((HOST, 0))
        return int(reservation.getsockname()[1])

    def _start(self, port: int) -> BaseProcess:
        process, pipe = start_process(self._release, _serve, self._url, self._plan, port)
        pipe.close()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process


def _serve(_pipe: Connection, url: str, plan: Plan, port: int) -> None:
    # The other processes need not wait for FastAPI's import.
    from benchmarks.fleet import baseline_socket_app, http_app, socket_app

    if plan.service == "baseline":
        baseline_socket_app.serve(url, plan, port)
    elif plan.websockets:
        socket_app.serve(url, plan, port)
    else:
        http_app.serve(url, plan, port)


def _raise_file_limit(plan: Plan) -> None:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = plan.online // min(plan.processes, plan.http - plan.soak) + _SPARE_FILES * plan.http
    if needed > limit:
        problem = f"a process needs {needed:,} open files, but may have {limit:,}"
        raise FileLimitError(f"{problem}: add --processes and --http")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
