"""Stop `alembic revision` from writing an application's revision into the library's migrations."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from alembic.util import CommandError

from mesh_storage.schema.deploy import script_location

_REFUSAL = """\
script_location points to the migrations of mesh_storage, so no revision was created. To start your own migrations:

1. Run:

    alembic init migrations

2. In alembic.ini, replace the script_location line with these lines:

    script_location = %(here)s/migrations
    prepend_sys_path = .
    path_separator = os

3. Replace migrations/env.py with these lines. If you have models, import them there too, and pass their metadata:

    from alembic import context
    from mesh_storage import schema
    from mesh_storage.models import Base
    schema.run_migrations(context, Base.metadata)

4. Run `alembic upgrade head`, which still upgrades the tables of mesh_storage, and then repeat your command."""


def check_new_revision() -> None:
    """Refuse to create a revision, unless a maintainer does so in the root of a checkout."""
    if script_location().parent == Path.cwd().resolve():
        return
    if os.isatty(0) or os.isatty(1):  # On a terminal, Alembic would join the lines into one paragraph.
        sys.stderr.write(f"\n{_REFUSAL}\n\n")
        raise CommandError("no revision was created; run `alembic init migrations`, and follow the steps above")
    raise CommandError(_REFUSAL)
