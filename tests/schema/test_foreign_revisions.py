"""An application's revision is never taken for one of the library's."""

import pytest
from alembic import command
from alembic.config import Config
from alembic.util import CommandError

from mesh_storage import SchemaMismatchError, schema
from tests.support.helpers import message
from tests.support.platforms import needs_posix


@needs_posix("a symbolic link in the checkout")
def test_documented_script_location_works_in_a_checkout_but_creates_no_revision():
    config = Config()
    config.set_main_option("script_location", "mesh_storage:alembic")
    with pytest.raises(CommandError, match="alembic init migrations"):
        command.revision(config, "add orders")


@pytest.mark.one_server
@pytest.mark.parametrize(("base", "foreign"), [("0028", "001f00000000"), ("0036", "7be41c09d2aa"), (None, "orders")])
def test_foreign_revision_is_reported_and_repaired(storage, raw, base, foreign):
    storage.messages.send(message(1))
    schema.downgrade(base or schema.head(), storage.url)
    raw.execute("UPDATE mesh_revision SET version_num = %s", [foreign])
    health = storage.health()
    assert not health.ok
    assert foreign in health.advice[0]
    with pytest.raises(SchemaMismatchError, match=f"{foreign}.*mesh-storage repair"):
        schema.upgrade(storage.url)
    assert schema.repair(storage.url) == (f"revision {foreign} in mesh_revision",)
    assert storage.health().revision == schema.head()
    assert len(storage.messages.claim("b")) == 1
