"""A `.env` file may be a pipe, whose writer sends the variables only once."""

import os
import threading

import pytest
from pydantic import Field, SecretStr

from mesh_storage import Settings


class Service(Settings, env_nested_delimiter="__"):
    ports: list[int] = Field([])
    limits: dict[str, int] = Field({})


@pytest.fixture(params=["anonymous", "named"])
def pipe(request, tmp_path):
    content = b"MESH_STORAGE_URL=memory:\nMESH_STORAGE_PORTS=[80]\nMESH_STORAGE_LIMITS__HOPS=2\n"
    if request.param == "named":
        path = tmp_path / "secrets"
        os.mkfifo(path)
        threading.Thread(target=path.write_bytes, args=[content], daemon=True).start()
        yield path
    else:
        reading, writing = os.pipe()
        os.write(writing, content)
        os.close(writing)
        yield f"/dev/fd/{reading}"
        os.close(reading)


@pytest.mark.parametrize("model", [Settings, Service])
def test_pipe_provides_the_url(pipe, model):
    assert model(_env_file=pipe).url == SecretStr("memory:")


def test_pipe_overrides_an_earlier_file_for_added_fields(pipe, tmp_path):
    defaults = tmp_path / "defaults"
    defaults.write_text("MESH_STORAGE_PORTS=[1]\nMESH_STORAGE_LIMITS__RATE=3\n")
    settings = Service(_env_file=[defaults, pipe])
    assert settings.ports == [80]
    assert settings.limits == {"hops": 2, "rate": 3}
