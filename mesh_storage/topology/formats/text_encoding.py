"""Decode a text file in the encodings that editors and spreadsheets use."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress

from mesh_storage.topology.records import Topology, unreadable

_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
_BINARY = {
    b"PK\x03\x04": "a workbook or a ZIP archive; pass --format xlsx, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed with gzip; decompress it",
}
_UTF8_CHARACTER = re.compile(rb"[\xc2-\xc5][\x80-\xbf]|[\xe2-\xef][\x80-\xbf]{2}")


def decode(data: bytes, topology: Topology) -> str:
    """Return a file's text. Add a warning to `topology` if the encoding is only a guess."""
    for start, description in _BINARY.items():
        if data.startswith(start):
            raise unreadable(topology.source, f"the file is {description} first")
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), None)
    if encoding is None and b"\0" in data[:2]:
        encoding = "utf-16-be" if data[0] == 0 else "utf-16-le"
    try:
        return data.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
    if encoding is None and not _UTF8_CHARACTER.search(data):
        with suppress(UnicodeDecodeError):
            text = data.decode("cp1252")
            topology.warnings.append(f"line {line} is not UTF-8, so the file was read as Windows-1252")
            return text
    raise unreadable(topology.source, f"line {line} has an unknown or a mixed encoding; save the file as UTF-8")
