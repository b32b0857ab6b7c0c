"""Encode and decode receipts, which are strings that identify a claimed delivery.

A device can pass a receipt to any process. A receipt is not a secret and does not authenticate its holder.
"""

from __future__ import annotations

import base64
import struct
from contextlib import suppress
from zlib import crc32

from mesh_storage.errors import InvalidInputError

_MAX_LENGTH = 2_000
"""The maximum receipt length in characters, which is enough for the longest receiver name and message id."""


def encode_receipt(receiver: str, message_id: str, token: int) -> str:
    """Return the receipt for a claim. A checksum prevents a truncated receipt from matching another message."""
    claim = struct.pack("!q", token) + f"{receiver}\0{message_id}".encode()
    return base64.urlsafe_b64encode(struct.pack("!I", crc32(claim)) + claim).rstrip(b"=").decode()


def decode_receipt(receipt: str) -> tuple[str, str, int]:
    """Return the receiver, message id and lease token that a receipt encodes."""
    # From Python 3.15, `urlsafe_b64decode` warns if a damaged receipt contains "+" or "/".
    standard = receipt[:_MAX_LENGTH].replace("-", "+").replace("_", "/")
    with suppress(ValueError, struct.error):
        decoded = base64.b64decode(f"{standard}==")
        (token,) = struct.unpack_from("!q", decoded, 4)
        receiver, message_id = decoded[12:].decode().split("\0")
        if receiver and message_id and encode_receipt(receiver, message_id, token) == receipt:
            return receiver, message_id, token
    raise InvalidInputError(
        "the string is not a delivery receipt, or the receipt was truncated or modified", field="deliveries"
    )
