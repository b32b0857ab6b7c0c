"""The command in an error about a missing extra installs that extra, without looking for the library on an index."""

import re
import shlex
import subprocess
import sys
import tomllib
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from mesh_storage._util.extras import REQUIREMENTS, describe_extra

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def list_declared(extra):
    for requirement in PROJECT["optional-dependencies"][extra]:
        own = re.fullmatch(r"mesh-storage\[(\w+)]", requirement)
        yield from list_declared(own[1]) if own else [requirement]


def parse_command(message):
    return shlex.split(re.search(r"\(run: (.*)\)", message)[1])


@pytest.mark.parametrize("extra", sorted(REQUIREMENTS.keys() - {"async"}))
def test_command_installs_the_declared_packages(extra):
    assert parse_command(describe_extra(extra)) == ["pip", "install", *list_declared(extra)]


def test_command_for_async_installs_the_packages_of_sqlalchemys_extra():
    needed = {Requirement(line).name for line in requires("sqlalchemy") if re.search("extra == .asyncio.", line)}
    assert {Requirement(word).name for word in parse_command(describe_extra("async"))[2:]} == needed


def test_testing_module_names_its_missing_extra():
    program = "import sys; sys.modules['factory'] = None; import mesh_storage.testing"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert describe_extra("testing") in result.stderr


def test_fastapi_module_names_its_missing_extra():
    program = "import sys; sys.modules['fastapi'] = None; from mesh_storage import *; import mesh_storage.fastapi"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert describe_extra("fastapi") in result.stderr


def test_fastapi_module_does_not_need_the_async_extra():
    program = "import sys; sys.modules['greenlet'] = None; import mesh_storage.fastapi"
    subprocess.run([sys.executable, "-c", program], check=True)
