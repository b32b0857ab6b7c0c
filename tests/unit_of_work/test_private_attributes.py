"""Only the library's own deferred columns have hidden slots, so an application's `_html` is never stored in `html`."""

import pytest
from sqlalchemy import Integer, Text, select
from sqlalchemy.orm import DeclarativeBase, mapped_column


@pytest.mark.parametrize("uses_session", [False, True])
@pytest.mark.parametrize("declared", [{"_html": None}, {"_html": lambda _: "<p>"}, {"__slots__": ("_html",)}])
def test_private_attribute_is_not_stored_in_a_deferred_column(uow, declared, uses_session):
    base = type("Base", (DeclarativeBase,), {})
    columns = {"id": mapped_column(Integer, primary_key=True), "html": mapped_column(Text, deferred=True)}
    model = type("Page", (base,), {"__tablename__": "pages", **columns, **declared})
    base.metadata.create_all(uow.session.connection())
    page = model(id=1)
    if not callable(declared.get("_html")):
        page._html = "not for the database"
    (uow.session if uses_session else uow.repository(model)).add(page)
    assert uow.session.scalars(select(model.html)).all() == [None]
