"""`quorum-wait` in the rehearsal, the consistency check and the blocking API."""

import errno
import math
import os
import signal
import threading
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

import pytest

import volgraph
from tests.support.cases import soak
from tests.support.paths import ROOT
from tests.support.rules import blame_mirror
from tests.support.waiting import wait_until
from volgraph import testing
from volgraph.translators import Afr, Memory


def test_rehearsal_shows_that_writes_survive_a_restart():
    spec = (
        (ROOT / "examples/three-servers.vol")
        .read_text()
        .replace("type cluster/afr", "type cluster/afr\noption quorum-wait 30")
    )

    assert not testing.rehearse(spec, situations=["restart"], remedies=False).rows["restart"].findings


@pytest.mark.soak
def test_rehearsal_finds_that_quorum_wait_bridges_a_restart():
    result = testing.rehearse(ROOT / "examples/three-servers.vol", situations=["restart"], seconds=math.inf)

    assert list(result.rows["restart"].findings["writable"].remedy.values()) == [{"quorum-wait": "30"}]


@pytest.mark.parametrize("examples", [3, soak(100)])
def test_recommended_mirror_stays_consistent(examples):
    assert testing.check_consistency(partial(Afr.recommended, "mirror", quorum_wait=30), copies=3, examples=examples)


@pytest.fixture
def down():
    """A blocking volume without a quorum, and a file with buffered data."""
    bricks = [Memory(name) for name in "abc"]
    with volgraph.open_sync(blame_mirror("mirror", bricks, quorum_wait=3600)) as volume:
        file = volume.open("/f", "wb", buffering=4096)
        file.write(b"buffered")
        for brick in bricks:
            volume._portal.call(brick.crash)
        yield volume, file


@contextmanager
def interrupted_while_waiting(volume):
    def interrupt():
        wait_until(lambda: volume.graph.waiting_calls)
        os.kill(os.getpid(), signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            yield
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    ("block", "mode", "buffering"), [("file", "wb", 0), ("file", "wb", -1), ("file", "wt", -1), ("volume", "wb", -1)]
)
@pytest.mark.parametrize("mirror", [blame_mirror, Afr])
def test_failed_cleanup_does_not_replace_ctrl_c(block, mode, buffering, mirror, caplog):
    bricks = [Memory(name) for name in "abc"]
    stack = ExitStack()
    volume = stack.enter_context(volgraph.open_sync(mirror("mirror", bricks, quorum_wait=3600)))
    file = volume.open("/f", mode, buffering=buffering)
    with interrupted_while_waiting(volume), stack, file if block == "file" else nullcontext():
        for brick in bricks:
            volume._portal.call(brick.crash)
        file.write("lost" if "t" in mode else b"lost")
        file.flush()

    assert file.closed
    assert "flush failed" in caplog.text


def test_ctrl_c_ends_the_wait_also_for_the_cleanup(down):
    volume, file = down

    with interrupted_while_waiting(volume):
        volume.mkdir("/d")
    with pytest.raises(OSError, match=f"Errno {errno.ENOTCONN}"):
        file.close()


def test_closing_the_volume_reports_buffered_data_without_waiting(down):
    with pytest.raises(OSError, match=f"Errno {errno.ENOTCONN}"):
        down[0].close()
