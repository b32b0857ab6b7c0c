"""Collect the ways in which a restored database differs from its backup."""

import logging
from dataclasses import dataclass

logger = logging.getLogger("mesh_storage")


@dataclass(frozen=True, slots=True)
class Difference:
    """Something that a restore has left out, or that is not as it was in the backup's database."""

    description: str
    """The object that differs, and the reason."""
    statement: str | None = None
    """The SQL that removes the difference, if there is any. It may need a role with more privileges."""

    def __str__(self) -> str:
        return f"{self.description}: {self.statement}" if self.statement else self.description


class Differences:
    """The report of one restore. Its callers log it after the commit, because a failed restore changes nothing."""

    def __init__(self) -> None:
        self._log_texts: dict[Difference, str] = {}
        self._columns: dict[Difference, list[str]] = {}
        self._tables: dict[Difference, list[str]] = {}

    def add(self, description: str, statement: str | None = None, *, may_be_secret: bool = False) -> None:
        """Note a difference once. A statement that `may_be_secret` stays out of logs and error messages."""
        difference = Difference(description, statement)
        self._log_texts[difference] = description if may_be_secret else str(difference)

    def add_defaulted_columns(self, columns: list[str]) -> None:
        description = f"columns that are not in the backup were set to their defaults: {', '.join(columns)}"
        self.add(description)
        self._columns[Difference(description)] = columns

    def add_empty_tables(self, description: str, tables: list[str]) -> None:
        self.add(description)
        self._tables[Difference(description)] = tables

    def as_tuple(self) -> tuple[Difference, ...]:
        return tuple(self._log_texts)

    def summarize(self) -> str:
        return "; ".join(self._log_texts.values())

    def log(self) -> None:
        for difference, text in self._log_texts.items():
            columns = self._columns.get(difference, [])
            left_out = self._tables.get(difference, [difference.description])
            logger.warning(
                "the restored database differs from the backup: %s",
                text,
                extra={"event": "restore", "left_out": left_out, "columns": columns},
            )
