"""Untrusted text reaches a terminal or a log only with its control characters escaped."""

import io
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh_storage import MeshStorage, MeshStorageError
from mesh_storage._redaction import Secret, as_secret
from mesh_storage.cli import Exit, main
from mesh_storage.testing import Databases

RED = "\x1b[31m\r\u202e"
ESCAPED = r"\x1b[31m\r\u202e"


@pytest.fixture(scope="module")
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of a database with the schema."""
    before = signal.getsignal(signal.SIGTERM)
    with mesh_storage_databases.fresh() as made:
        yield made
    signal.signal(signal.SIGTERM, before)


def test_error_message_escapes_control_characters(url: str) -> None:
    assert str(MeshStorageError(f"two\nlines, {RED}")) == f"two\nlines, {ESCAPED}"
    place, _, query = url.partition("?")
    with pytest.raises(MeshStorageError) as error:
        MeshStorage.open(f"{place.rpartition('/')[0]}/%1B%5B31m?{query}")
    assert r'"\x1b[31m" does not exist' in str(error.value)


def test_log_record_escapes_control_characters_and_keeps_template_when_clean(caplog: pytest.LogCaptureFixture) -> None:
    logger = logging.getLogger("mesh_storage")
    logger.warning("skipped: %s", RED)
    logger.warning("skipped: %s", "é")
    assert [record.getMessage() for record in caplog.records] == [f"skipped: {ESCAPED}", "skipped: é"]
    assert caplog.records[1].msg == "skipped: %s"


def test_secret_behaves_as_string_but_is_hidden_in_repr() -> None:
    assert (as_secret("abc"), f"{as_secret('abc')}", as_secret(None)) == ("abc", "abc", None)
    assert "abc" not in repr({"password": Secret("abc")})


WORDS = st.text(st.characters(exclude_characters="/\0", exclude_categories=[]), max_size=6) | st.sampled_from(
    ["", "-1", "1e400", "nan", "0", "3", RED, "\udcff", "é", "x" * 300]
)
LINES = [
    ["verify", "{}"],
    ["restore", "{}"],
    ["verify", "nowhere", "--jobs", "{}"],
    ["roles", "--service", "{}"],
    ["maintain", "--messages-older-than", "{}"],
    ["health", "{}"],
    ["health", "--url", "{}"],
    ["schema", "--url", "postgresql://127.0.0.1:1/{}"],
    ["{}"],
]


@pytest.mark.heavy
@settings(derandomize=True, database=None, deadline=None, suppress_health_check=list(HealthCheck))
@given(line=st.sampled_from(LINES), word=WORDS)
def test_cli_handles_arbitrary_arguments_with_printable_output_and_exit_code(
    url: str, line: list[str], word: str
) -> None:
    printed = [io.TextIOWrapper(io.BytesIO(), "ascii", errors) for errors in ("strict", "backslashreplace")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESH_STORAGE_URL", url)
        patch.setattr(sys, "stdout", printed[0])
        patch.setattr(sys, "stderr", printed[1])
        try:
            status = main([part.replace("{}", word) for part in line])
        except SystemExit as end:
            status = int(end.code or 0)
        for stream in printed:
            stream.flush()
    said = b"".join(stream.buffer.getvalue() for stream in printed if isinstance(stream.buffer, io.BytesIO)).decode()
    assert status in set(Exit)
    assert said
    assert said.replace("\n", "").replace("\t", "").isprintable()


def test_sigterm_during_cli_startup_terminates_process_running_as_pid_1() -> None:
    program = """
import os, signal, sys
from mesh_storage.cli import main

class SignalAtFirstImport:
    def find_spec(self, *_):
        sys.meta_path.remove(self)
        os.kill(os.getpid(), signal.SIGTERM)

signal.signal(signal.SIGTERM, signal.SIG_IGN)  # as the kernel does for process 1
sys.meta_path.insert(0, SignalAtFirstImport())
main(["health", "--url", "postgresql://127.0.0.1:1/nowhere"])
"""
    done = subprocess.run([sys.executable, "-c", program], env={**os.environ}, capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (Exit.TERMINATED, b"", b"")
