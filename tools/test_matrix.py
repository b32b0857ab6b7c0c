"""Run the tests on a temporary server for each of PostgreSQL 15 to 19, and report versions that are missing.

python tools/test_matrix.py [--require] [--install] [VERSION ...] [-- pytest arguments]

`--install` installs a missing version from conda-forge into build/programs, with micromamba, mamba or conda.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

VERSIONS = ("15", "16", "17", "18", "19")
_NEWEST_BUNDLED = 18
# The server does not need to survive a crash (PostgreSQL manual, "Non-Durable Settings"). It allows enough connections
# for all test processes.
PARAMETERS = (
    "listen_addresses=",
    "max_connections=300",
    "fsync=off",
    "synchronous_commit=off",
    "full_page_writes=off",
)
ROOT = Path(__file__).parent.parent
DOWNLOADS = ROOT / "build" / "programs"
"""The directory in which `--install` installs missing versions."""


def find(version: str) -> Path | None:
    """Return the binary directory for a PostgreSQL version, preferring an installed server to the bundled one."""
    # The benchmarks also import this module with earlier releases, which lack this path.
    from mesh_storage._postgres.embedded import installations

    for installed in installations.find_servers():
        if installed.major == int(version):
            return installed.directory
    downloaded = DOWNLOADS / f"postgresql-{version}" / "bin"
    if (downloaded / "initdb").exists() and (downloaded / "postgres").exists():
        return downloaded
    return installations.find_bundled(int(version))


def install(version: str) -> Path | None:
    """Install a PostgreSQL version from conda-forge, and return its binary directory, or None on failure."""
    installer = shutil.which("micromamba") or shutil.which("mamba") or shutil.which("conda")
    if installer is None:
        print(f"PostgreSQL {version} was not found: install it, or put micromamba on PATH", file=sys.stderr)
        return None
    prefix = DOWNLOADS / f"postgresql-{version}"
    options = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([installer, "create", *options, "--prefix", prefix, f"postgresql={version}"], check=False)
    return find(version)


def account() -> tuple[int, int] | tuple[None, None]:
    """Return the uid and gid for the server, which refuses to run as root."""
    if sys.platform == "win32" or os.geteuid() != 0:
        return None, None
    import pwd

    accounts = {entry.pw_name: (entry.pw_uid, entry.pw_gid) for entry in pwd.getpwall()}
    return next(accounts[name] for name in ("postgres", "nobody") if name in accounts)


@contextmanager
def server(programs: Path, *, port: int | None = None) -> Generator[str]:
    """Run a temporary server from the binaries in `programs` during the block, and yield its URL.

    With `port`, the URL uses TCP on 127.0.0.1 instead of a private Unix-domain socket.
    """
    user, group = account()
    # Drop root's supplementary groups. A parent directory may deny access to one of those groups while allowing access
    # to other users.
    extra_groups = None if user is None else list[int]()
    ram = Path("/dev/shm")  # noqa: S108 - the server uses a private subdirectory
    home = Path(tempfile.mkdtemp(prefix="mesh_storage-matrix-", dir=ram if os.access(ram, os.W_OK) else None))
    try:
        if user is not None and group is not None:
            os.chown(home, user, group)
        data = home / "data"
        options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run(
            [programs / "initdb", *options, "--pgdata", data],
            user=user,
            group=group,
            extra_groups=extra_groups,
            cwd="/",
            check=True,
            stdout=subprocess.DEVNULL,
        )
        parameters = [option for parameter in PARAMETERS for option in ("-c", parameter)]
        if port is not None:
            parameters += ["-c", "listen_addresses=127.0.0.1"]
        with (home / "log").open("wb") as log:
            process = subprocess.Popen(
                [programs / "postgres", "-D", data, "-k", home, "-p", str(port or 5432), *parameters],
                user=user,
                group=group,
                extra_groups=extra_groups,
                cwd="/",
                stdout=log,
                stderr=log,
            )
        try:
            deadline = time.monotonic() + 60
            while not is_ready(data):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"the server did not start: {(home / 'log').read_text()}")
                time.sleep(0.05)
            yield f"postgresql://postgres@/postgres?host={'127.0.0.1' if port else home}&port={port or 5432}"
        finally:
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
    finally:
        shutil.rmtree(home, ignore_errors=True)


def is_ready(data: Path) -> bool:
    """Return whether postmaster.pid reports that the server is ready (see utils/pidfile.h in the PostgreSQL source)."""
    try:
        return (data / "postmaster.pid").read_text().split("\n")[7:8] == ["ready   "]
    except OSError:
        return False


def main(arguments: Sequence[str]) -> int:
    own_end = arguments.index("--") if "--" in arguments else len(arguments)
    own = arguments[:own_end]
    for_pytest = arguments[own_end + 1 :]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--require", action="store_true", help="fail if a version is not found")
    parser.add_argument("--install", action="store_true", help="try to install a version that is not found")
    parser.add_argument("versions", nargs="*", metavar="VERSION", help=f"default: {', '.join(VERSIONS)}")
    given = parser.parse_args(own)
    results: dict[str, str] = {}
    for version in given.versions or VERSIONS:
        programs = find(version) or (install(version) if given.install else None)
        if programs is None:
            results[version] = "skipped: not found"
            continue
        print(f"== PostgreSQL {version} ({programs})", flush=True)
        with server(programs) as url:
            environment = {**os.environ, "MESH_STORAGE_TEST_URL": url}
            if int(version) > _NEWEST_BUNDLED:  # Backups need a pg_dump that is at least as new as the server.
                environment["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"
            tests = subprocess.run(
                [sys.executable, "-m", "pytest", *for_pytest], cwd=ROOT, env=environment, check=False
            )
        results[version] = "passed" if tests.returncode == 0 else f"failed (pytest ended with {tests.returncode})"
    for version, result in results.items():
        print(f"PostgreSQL {version}: {result}")
    failed = any(result.startswith("failed") for result in results.values())
    skipped = any(result.startswith("skipped") for result in results.values())
    nothing_ran = all(result.startswith("skipped") for result in results.values())
    return int(failed or nothing_ran or (given.require and skipped))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
