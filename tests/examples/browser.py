"""Control a headless Chromium through its DevTools pipe, to inspect pages and send taps and key presses."""

import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest

from tests.support.platforms import IS_LINUX
from tests.support.processes import eventually

QUIET = ["--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
"""Reduces the requests that Chromium makes on its own during a test."""


class Box(NamedTuple):
    """The position of an element on the screen, in CSS pixels."""

    left: float
    top: float
    right: float
    bottom: float

    def overlaps(self, other: Box) -> bool:
        across = self.left < other.right and other.left < self.right
        return across and self.top < other.bottom and other.top < self.bottom


class Browser:
    """One browser tab."""

    def __init__(self, pipe: socket.socket) -> None:
        self._pipe = pipe
        self._unread = b""
        self._tab: dict[str, str] = {}
        target = self.call("Target.createTarget", url="about:blank")
        self._tab = self.call("Target.attachToTarget", **target, flatten=True)

    def call(self, method: str, **params: Any) -> Any:
        self._pipe.sendall(json.dumps({"id": 1, "method": method, "params": params, **self._tab}).encode() + b"\0")
        while True:
            while b"\0" not in self._unread:
                more = self._pipe.recv(1 << 16)
                assert more, "the browser has ended"
                self._unread += more
            message, _, self._unread = self._unread.partition(b"\0")
            if "id" in (answer := json.loads(message)):  # Events have no ID.
                assert "result" in answer, answer
                return answer["result"]

    def value(self, script: str) -> Any:
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def sees(self, script: str) -> bool:
        return eventually(lambda: bool(self.value(script)), 20)

    def each(self, selector: str, script: str) -> Any:
        """Evaluate `script` for each element that matches `selector`. The script refers to the element as `it`."""
        return self.value(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => {script})")

    def boxes(self, selector: str) -> list[Box]:
        found = self.each(selector, "it.getBoundingClientRect().toJSON()")
        return [Box(*(box[side] for side in Box._fields)) for box in found]

    def tap(self, selector: str) -> None:
        self.each(selector, "it.scrollIntoView({ block: 'center' })")
        (box,) = self.boxes(selector)
        middle = {"x": (box.left + box.right) / 2, "y": (box.top + box.bottom) / 2}
        self.call("Input.dispatchTouchEvent", type="touchStart", touchPoints=[middle])
        self.call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def press_enter(self) -> None:
        self.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r")
        self.call("Input.dispatchKeyEvent", type="keyUp", key="Enter")


@contextmanager
def browsing(url: str, *, width: int = 1280, touch: bool = False) -> Generator[Browser]:
    """Yield a browser that has started to load `url`."""
    program = shutil.which("chromium")
    if program is None:
        assert not (IS_LINUX and os.environ.get("CI")), "the page must be looked at: apt-get install chromium"
        pytest.skip("there is no chromium to look at the page with")
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with ours, theirs, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        options = ["--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={profile}", *QUIET]
        command = ["/bin/sh", "-c", 'exec "$@" --remote-debugging-pipe 3<&0 4<&0', "sh", program, *options]
        with subprocess.Popen(command, stdin=theirs.fileno(), start_new_session=True) as process:
            theirs.close()
            try:
                browser = Browser(ours)
                screen = {"width": width, "height": 844, "deviceScaleFactor": 1, "mobile": touch}
                browser.call("Emulation.setDeviceMetricsOverride", **screen)
                browser.call("Emulation.setTouchEmulationEnabled", enabled=touch)
                browser.call("Page.navigate", url=url)
                yield browser
            finally:
                os.killpg(process.pid, signal.SIGKILL)
