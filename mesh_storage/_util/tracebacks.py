"""Describe the failure of an application's function for the log, without a message that may contain a secret."""

import os
import traceback
from pathlib import Path

from mesh_storage.errors import MeshStorageError

_PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"


def is_from_application(error: Exception) -> bool:
    """Return whether an error has passed through code outside this library."""
    return any(not frame.filename.startswith(_PACKAGE) for frame in traceback.extract_tb(error.__traceback__))


def find_raise_location(error: Exception) -> str:
    """Return the file and line in the handler's code where an exception was raised, ignoring library frames."""
    frames = traceback.extract_tb(error.__traceback__)
    if not frames:  # An exception group may contain an error that was never raised.
        return "an unknown place"
    first, *called = [frame for frame in frames if not frame.filename.startswith(_PACKAGE)] or frames
    handler_directory = f"{Path(first.filename).parent}{os.sep}"
    last = first
    for frame in called:
        if frame.filename == first.filename or frame.filename.startswith(handler_directory):
            last = frame
    return f"{last.filename}:{last.lineno}"


def find_own_message(error: Exception) -> str | None:
    """Return the message of an error that this library has raised. That of any other error may contain a secret."""
    frames = traceback.extract_tb(error.__traceback__)
    is_own = isinstance(error, MeshStorageError) and bool(frames) and frames[-1].filename.startswith(_PACKAGE)
    return str(error) if is_own else None


def describe_failure(error: Exception) -> str:
    """Return the class and the location of an error, and its message if that can be logged."""
    description = f"{type(error).__name__} at {find_raise_location(error)}"
    message = find_own_message(error)
    return description if message is None else f"{description} ({message})"
