"""A subclass's field falls back on a variable's text, and ignores a Service's address that it cannot use."""

import ast
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import AliasChoices, BaseModel, BeforeValidator, Field, PositiveInt, model_validator

from mesh_storage import ConfigurationError, Settings

ADDRESS = "tcp://192.0.2.1:6379"


class Endpoint(BaseModel):
    port: int = 1


def split(value):
    return value.split(",") if isinstance(value, str) else value


def require_text(value):
    if not isinstance(value, str):
        raise NotImplementedError
    return ast.literal_eval(value)


class Service(Settings, env_prefix="APP_"):
    redis_port: PositiveInt | None = 6379
    cache: int = Field(1, validation_alias=AliasChoices("CACHE", "CACHE_PORT"))
    zmq_port: str = ""
    service_port: int = 80
    ports: list[int] = Field([])
    hops: Annotated[list[int] | None, BeforeValidator(split)] = None


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("address", [ADDRESS, "udp://[2001:db8::1]:53"])
def test_only_rejected_variables_are_read_differently(monkeypatch, address):
    monkeypatch.setenv("APP_REDIS_PORT", address)
    monkeypatch.setenv("CACHE_PORT", address)
    monkeypatch.setenv("APP_ZMQ_PORT", "tcp://192.0.2.2:5555")
    Path(".env").write_text("APP_REDIS_PORT=7\nAPP_PORTS=[80]\nAPP_HOPS=3\n")
    expected = {"redis_port": 7, "cache": 1, "zmq_port": "tcp://192.0.2.2:5555", "ports": [80], "hops": [3]}
    assert Service().model_dump(include={*expected}) == expected


def test_nested_field_ignores_a_service_address(monkeypatch):
    class Nested(Settings, env_prefix="APP_", env_nested_delimiter="_"):
        redis: Endpoint = Endpoint()

    monkeypatch.setenv("APP_REDIS_PORT", ADDRESS)
    assert Nested().redis.port == 1


@pytest.mark.parametrize("parse", [Endpoint.model_validate_json, ast.literal_eval, require_text])
def test_field_validator_receives_text(monkeypatch, parse):
    class Parsed(Service):
        peer: Annotated[Endpoint, BeforeValidator(lambda text: parse(text))]  # noqa: PLW0108 - pydantic inspects the signature

    monkeypatch.setenv("APP_PEER", '{"port": 2}')
    monkeypatch.setenv("APP_REDIS_PORT", ADDRESS)
    assert Parsed().peer.port == 2
    assert Parsed(peer='{"port": 3}').peer.port == 3


def test_model_validator_receives_text(monkeypatch):
    class Parsed(Service):
        @model_validator(mode="before")
        @classmethod
        def parse(cls, values):
            return values | {"ports": ast.literal_eval(values["ports"])}

    monkeypatch.setenv("APP_PORTS", "[80]")
    assert Parsed().ports == [80]


@pytest.mark.parametrize(("field", "text"), [("ports", '[80, "http"]'), ("service_port", "http"), ("pool_size", "x")])
def test_error_names_only_the_invalid_field(monkeypatch, field, text):
    monkeypatch.setenv("APP_REDIS_PORT", ADDRESS)
    monkeypatch.setenv(f"APP_{field.upper()}", text)
    with pytest.raises(ConfigurationError, match=f"^invalid setting '{field}': [^;]*integer[^;]*$"):
        Service()


@pytest.mark.parametrize(("raised", "reported"), [(ValueError, ConfigurationError), (KeyError, KeyError)])
def test_error_of_a_model_validator_is_reported(monkeypatch, raised, reported):
    class Refusing(Service):
        @model_validator(mode="after")
        def refuse(self):
            raise raised("too few ports")

    monkeypatch.setenv("APP_PORTS", "[80]")
    with pytest.raises(reported, match="too few ports"):
        Refusing()
