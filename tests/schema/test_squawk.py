"""Lint each revision's SQL with squawk. Only the exceptions that a revision declares and explains are allowed."""

import contextlib
import functools
import io
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from alembic import command
from alembic.script import ScriptDirectory

from mesh_storage import schema
from tests.support.platforms import needs_posix

pytestmark = needs_posix("squawk")

SQUAWK = Path(sys.executable).with_name("squawk")
SCRIPTS = ScriptDirectory(str(schema.script_location()))


@functools.cache
def sql(revision: str, direction: str) -> str:
    """Return the SQL of a single revision, because squawk ignores changes to a table created in the same file."""
    before = SCRIPTS.get_revision(revision).down_revision or "base"
    config = schema.alembic_config()
    config.output_buffer = written = io.StringIO()
    with contextlib.redirect_stdout(written):
        if direction == "upgrade":
            command.upgrade(config, f"{before}:{revision}", sql=True)
        else:
            command.downgrade(config, f"{revision}:{before}", sql=True)
    return written.getvalue()


def broken_rules(text: str) -> set[str]:
    # Revisions disable the statement timeout on purpose, which squawk rejects. It must still find one that omits it.
    text = text.replace("statement_timeout TO 0", "statement_timeout TO '1h'")
    process = subprocess.run(
        [SQUAWK, "--pg-version", "15.0", "--reporter", "json"],
        input=text,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd="/",  # Ignore any .squawk.toml.
    )
    return {each["rule_name"] for each in json.loads(process.stdout)}


@pytest.mark.parametrize("revision", schema.revisions())
@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_revision_sql_passes_squawk_except_for_declared_exceptions(revision: str, direction: str) -> None:
    text = sql(revision, direction)
    assert re.search("(UPDATE|INSERT INTO|DELETE FROM) mesh_revision", text)
    # Skip the version tables.
    text = re.sub(r"CREATE TABLE (IF NOT EXISTS )?mesh_(revision|alembic_version) [^;]*;", "", text)
    listed = {"upgrade": "EXCEPTIONS", "downgrade": "DOWNGRADE_EXCEPTIONS"}[direction]
    allowed: dict[str, str] = getattr(SCRIPTS.get_revision(revision).module, listed, {})
    assert broken_rules(text) == set(allowed)
    assert all(reason.strip() for reason in allowed.values())


@pytest.mark.parametrize("revision", schema.revisions())
@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_revision_statements_are_transactional_or_idempotent(revision: str, direction: str) -> None:
    text = sql(revision, direction)
    statements = [line for line in text.splitlines() if line and not line.startswith(("--", " "))]
    assert statements[0] == "BEGIN;"
    assert statements[-1] == "COMMIT;"
    inside = True
    for line in statements:
        if line in {"BEGIN;", "COMMIT;"}:
            inside = line == "BEGIN;"
        elif "CONCURRENTLY" in line:
            assert not inside, line
            assert "IF NOT EXISTS" in line or "IF EXISTS" in line
        elif re.match(r"ALTER INDEX \w+ RENAME", line):  # Its lock blocks neither reads nor writes.
            assert inside, line
        elif line.startswith("ALTER") and not re.search(r"VALIDATE CONSTRAINT|SET \(fillfactor|RESET \(", line):
            # ALTER must come after the explicit LOCK TABLE, which avoids blocking other sessions for long.
            assert inside, line
            assert text.index("LOCK TABLE") < text.index(line)
