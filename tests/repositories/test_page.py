"""A `Page` is iterable, but is not treated as a collection by serializers."""

import asyncio
import json
import pickle
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from pydantic import TypeAdapter

from mesh_storage import Page

pytestmark = pytest.mark.parametrize("items", [[], [1, 2], [["a", 1]], ["ab", "cd"]], ids=str)


def test_page_is_iterable_repeatedly_and_false_if_empty(items: list[Any]) -> None:
    page = Page(items, None)
    assert list(page) == list(page) == items
    assert bool(page) == bool(items)
    assert pickle.loads(pickle.dumps(page)) == page  # noqa: S301


@pytest.mark.parametrize("model", [None, Any, Page, Page[Any], list[Any] | Page[Any]], ids=str)
def test_page_is_serialized_with_its_cursor(items: list[Any], model: Any) -> None:
    page = Page(items, "cursor")
    app = FastAPI()
    app.get("/", response_model=model)(lambda: page)

    async def request() -> Any:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            return (await client.get("/")).json()

    expected = {"items": items, "next": "cursor", "total": None}
    assert asyncio.run(request()) == expected
    assert json.loads(TypeAdapter(model or Any).dump_json(page)) == expected
