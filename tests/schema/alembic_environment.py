"""An application's Alembic environment in a separate directory, run in this process."""

from pathlib import Path
from typing import Any

from alembic import command
from alembic.config import Config
from sqlalchemy import Engine, MetaData, NullPool, create_engine, make_url

ENVIRONMENT = """
from alembic import context

from mesh_storage import schema

schema.run_migrations(context, **context.config.attributes["given"])
"""
SCRIPT = """
import sqlalchemy as sa
from alembic import op
${imports or ""}

revision = ${repr(up_revision)}
down_revision = ${repr(down_revision)}

def upgrade():
    ${upgrades or "pass"}

def downgrade():
    ${downgrades or "pass"}
"""


def engine_of(url: str, **options: Any) -> Engine:
    """Return an engine such as an application creates for itself."""
    return create_engine(make_url(url).set(drivername="postgresql+psycopg"), poolclass=NullPool, **options)


class Environment:
    """A directory of migrations. The `given` keyword arguments are passed to `run_migrations`."""

    def __init__(self, directory: Path, metadata: Any = None, **given: Any) -> None:
        self.directory = directory
        self.metadata = MetaData() if metadata is None else metadata
        self._given = given
        self._revisions = 0
        (directory / "versions").mkdir(parents=True)
        (directory / "env.py").write_text(ENVIRONMENT)
        (directory / "script.py.mako").write_text(SCRIPT)

    def config(self, **attributes: Any) -> Config:
        """Return Alembic's configuration, with the attributes that callers from Python pass."""
        given = {"metadata": self.metadata, **self._given}
        made = Config(attributes={"given": given, **attributes})
        made.set_main_option("script_location", str(self.directory))
        made.set_main_option("path_separator", "os")
        return made

    def revise(self, upgrade: str = "", *, url: str | None = None) -> None:
        """Add a revision from the Python code in `upgrade`, or autogenerate it against the database at `url`."""
        self._revisions += 1
        name = f"{self._revisions:04}"
        made: Any = command.revision(self.config(url=url), name, rev_id=name, autogenerate=url is not None)
        if upgrade:
            path = Path(made.path)
            path.write_text(path.read_text().replace("upgrade():\n    pass", f"upgrade():\n    {upgrade}"))

    def upgrade(self, url: str, revision: str = "head") -> None:
        command.upgrade(self.config(url=url), revision)

    def check(self, url: str) -> None:
        """Raise if the database differs from the metadata."""
        command.check(self.config(url=url))
