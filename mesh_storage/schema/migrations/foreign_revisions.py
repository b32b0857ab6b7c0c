"""Keep an application's revisions out of the library's migrations."""

from __future__ import annotations

from pathlib import Path

from alembic.util import CommandError

from mesh_storage.schema.deploy import revisions, script_location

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
    if script_location().parent != Path.cwd().resolve():
        raise CommandError(_REFUSAL)


def check_files() -> None:
    """Reject a revision that was written into the installed package. pip leaves it there when it upgrades."""
    for path in (script_location() / "versions").glob("[!._]*.py"):
        if revisions().count(path.name.partition("_")[0]) != 1:
            raise CommandError(
                f"{path} is not a revision of mesh_storage, or shares its id with another file; move your revision "
                "to your own migrations (see docs/deploying.md#a-revision-in-the-wrong-place)"
            )
