"""The size limits that keep an import within 2 GB of memory. docs/importing.md lists them."""

from __future__ import annotations

import re

from mesh_storage.topology.records import unreadable

MAX_BYTES = {"csv": 64 << 20, "json": 64 << 20, "graphml": 256 << 20, "xlsx": 64 << 20}
"""The limit of a workbook applies to its unpacked size."""
MAX_ROWS = 500_000
"""Short rows need far more memory per byte than usual rows, so their number is limited too."""
MAX_JSON_VALUES = 8_000_000
"""A parsed value needs about 110 bytes. Our exports have at least 9 bytes per value, so 64 MiB of them fit."""
MAX_JSON_COLUMNS = 100_000
_JSON_STRING = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?')


class SizeBudget:
    """The share of the size limits that the files of one import have used."""

    def __init__(self) -> None:
        self._used = 0.0
        self._json_values = 0

    def spend(self, source: str, file_format: str, size: int) -> None:
        """Account for `size` more bytes, and reject the file if they exceed the limit."""
        self._used += size / MAX_BYTES[file_format]
        if self._used > 1:
            subject = "the unpacked workbook" if file_format == "xlsx" else "the input"
            limit = f"{MAX_BYTES[file_format] >> 20} MiB for {file_format}"
            raise unreadable(source, f"{subject} is larger than the limit of {limit}; import it in parts")

    def spend_json_values(self, source: str, text: str) -> None:
        """Account for the values of a JSON text without parsing it. A list or an object counts twice."""
        structure = _JSON_STRING.sub("", text)
        self._json_values += structure.count(",") + 2 * (structure.count("[") + structure.count("{"))
        if self._json_values > MAX_JSON_VALUES:
            cause = f"the input has more than the limit of {MAX_JSON_VALUES:,} JSON values; import it in parts"
            raise unreadable(source, cause)


def check_row_count(source: str, count: int) -> None:
    """Reject a file that has too many rows."""
    if count > MAX_ROWS:
        raise unreadable(source, f"the input has more than the limit of {MAX_ROWS:,} rows; import it in parts")
