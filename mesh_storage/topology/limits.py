"""The size limits of an import. docs/importing.md lists them."""

from __future__ import annotations

from mesh_storage.topology.records import unreadable

MAX_BYTES = {"csv": 256 << 20, "json": 256 << 20, "graphml": 256 << 20, "xlsx": 64 << 20}
"""The limit of a workbook applies to its unpacked size."""
MAX_JSON_VALUES = 8_000_000
MAX_JSON_COLUMNS = 100_000


class SizeBudget:
    """The share of the size limits that the files of one import have used."""

    _used = 0.0

    def spend(self, source: str, file_format: str, size: int) -> None:
        """Account for `size` more bytes, and reject the file if they exceed the limit."""
        self._used += size / MAX_BYTES[file_format]
        if self._used > 1:
            subject = "the unpacked workbook" if file_format == "xlsx" else "the input"
            limit = f"{MAX_BYTES[file_format] >> 20} MiB for {file_format}"
            raise unreadable(source, f"{subject} is larger than the limit of {limit}; import it in parts")


def check_value_count(source: str, format_name: str, count: int, size: int) -> None:
    """Reject a file that is far denser than an export, which has 9 bytes per value. A parsed value needs 110 bytes."""
    if count > (limit := max(MAX_JSON_VALUES, size // 4)):
        raise unreadable(source, f"the file has more than {limit:,} {format_name} values; import it in parts")
