"""Marks for tests that cannot run on every operating system. The reason names what the test uses."""

import os
import sys

import pytest

IS_LINUX = sys.platform == "linux"
IS_POSIX = os.name == "posix"
IS_ROOT = IS_POSIX and os.geteuid() == 0
CAN_VERIFY = IS_POSIX
"""Whether backups can be verified, which needs the bundled server."""


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test on macOS and Windows."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"needs Linux: {reason}")


def needs_posix(reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test on Windows."""
    return pytest.mark.skipif(not IS_POSIX, reason=f"needs Linux or macOS: {reason}")
