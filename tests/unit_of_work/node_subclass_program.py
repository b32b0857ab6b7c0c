"""Repeat the writes of a `Node` subclass in a separate process, because it adds columns to the library's table."""

import random
import sys

from sqlalchemy import text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import MeshStorage, Node
from tests.unit_of_work.repeated_writes import CASES, ModelWrites


class Device(Node):
    owner: Mapped[str | None] = mapped_column(default="nobody")
    serial: Mapped[str | None]


with MeshStorage.open(sys.argv[1]) as storage:
    with storage.begin() as uow:
        uow.session.execute(text("ALTER TABLE nodes ADD owner text, ADD serial text"))
    columns = dict.fromkeys(("owner", "serial", "region_id", "public_key"), ("old", "new", "other"))
    writes = ModelWrites(storage, Device, columns, key={"name": "a"}, required={"ip_address": "::1"})
    sys.exit("\n".join(writes.find_differences(random.Random(1).sample(CASES, 60))) or None)
