"""Receipts: a claim as a text, which a device can hand to any process. It is no secret, and proves nothing."""

from __future__ import annotations

import base64
import struct
from contextlib import suppress
from zlib import crc32

from mesh_storage.errors import InvalidInputError

_LONGEST = 2_000
"""Characters, more than the longest names take."""


def encode(receiver: str, message_id: str, token: int) -> str:
    """Return the receipt of a claim; with a checksum, since one that was cut might be that of another message."""
    claim = struct.pack("!q", token) + f"{receiver}\0{message_id}".encode()
    return base64.urlsafe_b64encode(struct.pack("!I", crc32(claim)) + claim).rstrip(b"=").decode()


def decode(receipt: str) -> tuple[str, str, int]:
    """Return the receiver, the id of the message and the token."""
    with suppress(ValueError, struct.error):
        whole = base64.urlsafe_b64decode(f"{receipt[:_LONGEST]}==")
        (token,), (receiver, message_id) = struct.unpack_from("!q", whole, 4), whole[12:].decode().split("\0")
        if receiver and message_id and encode(receiver, message_id, token) == receipt:
            return receiver, message_id, token
    raise InvalidInputError("this is no receipt of a delivery, or it was cut or changed", field="deliveries")
