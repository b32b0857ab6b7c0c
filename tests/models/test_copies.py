"""An object that is read from one database and added to another stores an equal row."""

import pytest

from mesh_storage import MeshStorage
from tests.support.helpers import node, undone
from tests.support.model_rows import MODELS, PARENTS, build_values, list_columns, read_row


@pytest.fixture(scope="module")
def source(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        with opened.begin() as uow:
            uow.session.connection().exec_driver_sql(PARENTS)
            uow.session.add_all(model(**build_values(model)) for model in MODELS)
        yield opened


def test_copy_in_another_database_has_an_equal_row(source, storage, raw):
    raw.execute(PARENTS)
    for model in MODELS:
        values = build_values(model)
        key = [values[name] for name, column in list_columns(model).items() if column.primary_key]
        for method in ("add", "add_many", "put", "put_many"):
            with source.begin() as uow:
                entity = uow.repository(model).get(*key)
            with storage.unit_of_work() as uow:
                getattr(uow.repository(model), method)([entity] if method.endswith("many") else entity)
                assert read_row(uow.session, model) == values, (model, method)
                uow.rollback()


@pytest.mark.parametrize("method", ["add", "put"])
@pytest.mark.parametrize("in_savepoint", [False, True])
def test_rolled_back_insert_of_a_read_object_can_be_repeated(storage, method, in_savepoint):
    deleted = storage.nodes.add(node("deleted"))
    storage.nodes.delete(deleted.id)
    with storage.begin() as uow:
        if in_savepoint:
            with undone(uow):
                getattr(uow.nodes, method)(deleted)
        else:
            getattr(uow.nodes, method)(deleted)
            uow.rollback()
        getattr(uow.nodes, method)(deleted)
    assert storage.nodes.get_by_name("deleted").id == deleted.id
