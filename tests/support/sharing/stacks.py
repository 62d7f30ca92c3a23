"""Stacks that several processes build identically in Python, and helpers for the owner of their bricks."""

import os
import re
import signal
from pathlib import Path

import attrs

from tests.support.gluster.glusterd import is_alive
from tests.support.paths import ROOT
from tests.support.rules import blame_mirror
from tests.support.waiting import wait_until
from volgraph import Translator
from volgraph.translators import Afr, Client, Posix

PASSWORD = "correct-horse-battery"


@attrs.define(eq=False)
class Upper(Translator):
    transform: object = bytes.upper

    async def writev(self, call, fd, data, *args):
        return await self.child.writev(call, fd, self.transform(bytes(data)), *args)


def mirror(directory, **options):
    return blame_mirror(
        "mirror", [Posix(name, directory=Path(directory, name), **options) for name in "ab"], post_op_delay=1 / 3
    )


def recommended(directory):
    return Afr.recommended("mirror", [Posix(name, directory=Path(directory, name)) for name in "abc"])


def with_plugin(directory):
    return Upper("upper", [mirror(directory)])


def with_argument(directory):
    return Upper("upper", [recommended(directory)], bytes.swapcase)


def with_local_class(directory):
    class Local(Upper):
        pass

    return Local("upper", [mirror(directory)])


def on_worker_threads(directory):
    return Upper("upper", [mirror(directory, io_mode="worker")])


def with_password(directory):
    """The server's port is in the file `port`."""
    port = int(Path(directory, "port").read_text())
    remote = Client(
        "remote", remote_host="127.0.0.1", remote_port=port, remote_subvolume="b", username="me", password=PASSWORD
    )
    return blame_mirror("mirror", [Posix("a", directory=Path(directory, "a")), remote])


def built_by(factory):
    """Return the `before` argument with which `client_process` opens `factory(directory)`."""
    return f"sys.path.append({str(ROOT)!r}); import {__name__} as stacks; source = stacks.{factory.__name__}(source)"


def owner_pid(brick):
    return int(re.search(r"pid (\d+)", (brick / ".glusterfs/volgraph.owner").read_text())[1])


def stop_successor(brick):
    """Stop the `volgraph keep` that a test's clients have started on a brick, if there is one."""
    record = (brick / ".glusterfs/volgraph.owner").read_text()
    if " keep --until-idle " in record and "clean 1" not in record:
        pid = owner_pid(brick)
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not is_alive(pid), "the successor to exit")
