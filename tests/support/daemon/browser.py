"""Drive a headless Chromium: open a page, and evaluate JavaScript in it.

Commands and replies are NUL-terminated JSON messages on two pipes (`--remote-debugging-pipe`).
"""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import attrs

from tests.support.waiting import HANG_SECONDS, wait_until

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
OPTIONS = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking"
    " --disable-component-update --disable-sync --remote-debugging-pipe"
    " --no-proxy-server --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'"
)
ROOT_OPTIONS = " --no-sandbox" if os.geteuid() == 0 else ""


@attrs.define
class Tab:
    _commands: BinaryIO
    _replies: BinaryIO
    _session: str = ""
    _number: int = 0

    def open(self, url: str) -> None:
        target = self._request("Target.createTarget", url="about:blank")["targetId"]
        self._session = self._request("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self._request("Page.navigate", url=url)
        self.wait_for("document.readyState === 'complete'")

    def evaluate(self, script: str) -> Any:
        """Return the value of an expression, after awaiting it if it is a promise."""
        reply = self._request("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in reply, reply
        return reply["result"].get("value")

    def wait_for(self, script: str) -> None:
        """Return as soon as the expression is true."""
        try:
            wait_until(lambda: self.evaluate(script), script)
        except AssertionError as error:
            error.add_note(f"the page shows: {self.evaluate('document.body.innerText')}")
            raise

    def _request(self, method: str, **parameters: object) -> Any:
        self._number += 1
        request = {"id": self._number, "method": method, "params": parameters}
        self._commands.write(
            json.dumps(request | ({"sessionId": self._session} if self._session else {})).encode() + b"\0"
        )
        self._commands.flush()
        while True:
            reply = json.loads(self._read_message())
            if reply.get("id") == self._number:
                assert "error" not in reply, reply
                return reply["result"]

    def _read_message(self) -> bytes:
        found = bytearray()
        while (byte := self._replies.read(1)) != b"\0":
            assert byte, "the browser has exited"
            found += byte
        return bytes(found)


@contextmanager
def browser(directory: Path) -> Iterator[Tab]:
    """Start Chromium with its profile in `directory`."""
    theirs_in, ours_out = os.pipe()
    ours_in, theirs_out = os.pipe()
    command = f"exec {CHROMIUM} {OPTIONS}{ROOT_OPTIONS} --user-data-dir={shlex.quote(str(directory))}"
    process = subprocess.Popen(
        ["bash", "-c", f"{command} 3<&{theirs_in} 4>&{theirs_out}"],
        pass_fds=(theirs_in, theirs_out),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    os.close(theirs_in)
    os.close(theirs_out)
    with open(ours_out, "wb") as commands, open(ours_in, "rb") as replies:
        try:
            yield Tab(commands, replies)
        finally:
            process.terminate()
            process.wait(HANG_SECONDS)
