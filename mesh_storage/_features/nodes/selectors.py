"""Parse label selectors: mappings, and strings in Kubernetes' syntax with optional quoting of values."""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, cast

from mesh_storage._mapping import validation
from mesh_storage.errors import InvalidInputError

type Selector = str | Mapping[str, str | Collection[str]]
"""Selects nodes by label. See docs/labels.md."""

_MAX_LENGTH = 16_384
_MAX_REQUIREMENTS = 64
_MAX_VALUES = 1000
_WORD = re.compile(r"""[^\s,()=!<>"']+""")
_TOKEN = re.compile(rf'{_WORD.pattern}|"(?:[^"\\]|\\.)*"|[=!]=|\S|\Z')


class Requirement(NamedTuple):
    """The condition that a node has a label with one of `values`, or with any value if `values` is None."""

    key: str
    values: tuple[str, ...] | None
    is_negated: bool = False


def parse_selector(selector: object) -> list[Requirement]:
    """Return the requirements that a node must all meet.

    Raises:
        InvalidInputError: The selector is invalid or too large. A syntax error gives its position, counted from 1.
    """
    if isinstance(selector, str):
        requirements = _Parser(validation.text("selector", selector, _MAX_LENGTH, empty=True)).parse()
    elif isinstance(selector, Mapping):
        by_key = validation.check_label_keys("selector", cast("object", selector))
        requirements = [_convert_item(key, value) for key, value in by_key.items()]
    else:
        raise InvalidInputError(f"selector must be a str or a mapping, not {type(selector).__name__}", field="selector")
    value_count = sum(len(requirement.values or ()) for requirement in requirements)
    if len(requirements) > _MAX_REQUIREMENTS or value_count > _MAX_VALUES:
        raise InvalidInputError(
            f"selector has {len(requirements)} requirements and {value_count} values; the limits are "
            f"{_MAX_REQUIREMENTS} and {_MAX_VALUES}",
            field="selector",
        )
    return requirements


def _convert_item(key: str, accepted: Any) -> Requirement:
    values: Collection[object] = [accepted]
    if isinstance(accepted, Collection) and not isinstance(accepted, (str, bytes, Mapping)):
        values = cast("Collection[object]", accepted)
    return Requirement(key, tuple(sorted({validation.check_label_value("selector", key, value) for value in values})))


class _Parser:
    """A recursive descent parser for one selector. The empty token marks the end of the text."""

    def __init__(self, text: str) -> None:
        self._tokens = _TOKEN.finditer(text)
        self._token = next(self._tokens)

    def parse(self) -> list[Requirement]:
        requirements = [self._read_requirement()] if self._token.group() else []
        while self._accept(","):
            requirements.append(self._read_requirement())
        if self._token.group():
            raise self._build_error("',' or the end; put a value with spaces or punctuation in double quotes")
        return requirements

    def _read_requirement(self) -> Requirement:
        if self._accept("!"):
            return Requirement(self._read_key(), None, is_negated=True)
        key = self._read_key()
        if operator := self._accept("=", "==", "!="):
            return Requirement(key, (self._read_value(),), is_negated=operator == "!=")
        if operator := self._accept("in", "notin"):
            return Requirement(key, self._read_values(), is_negated=operator == "notin")
        if self._token.group() not in ("", ","):
            raise self._build_error("'=', '==', '!=', 'in', 'notin', ',' or the end")
        return Requirement(key, None)

    def _read_key(self) -> str:
        if not validation.LABEL_KEY.fullmatch(self._token.group()):
            raise self._build_error(f"a key of {validation.LABEL_KEY_RULE}")
        return self._advance()

    def _read_values(self) -> tuple[str, ...]:
        if not self._accept("("):
            raise self._build_error("'('")
        values = {self._read_value()}
        while self._accept(","):
            values.add(self._read_value())
        if not self._accept(")"):
            raise self._build_error("',' or ')'")
        return tuple(sorted(values))

    def _read_value(self) -> str:
        token = self._token.group()
        if token in ("", ",", ")"):
            return ""
        try:
            value = validation.check_label_value("selector", "", token if _WORD.fullmatch(token) else json.loads(token))
        except ValueError, InvalidInputError:
            raise self._build_error(
                f"a value of up to {validation.MAX_LABEL_LENGTH} characters, "
                "as a word or a JSON string in double quotes"
            ) from None
        self._advance()
        return value

    def _accept(self, *choices: str) -> str | None:
        return self._advance() if self._token.group() in choices else None

    def _advance(self) -> str:
        token = self._token.group()
        self._token = next(self._tokens)
        return token

    def _build_error(self, expected: str) -> InvalidInputError:
        return InvalidInputError(
            f"selector has a syntax error at position {self._token.start() + 1}: expected {expected}", field="selector"
        )
