"""Each implementation heals the changes that a killed client of the other left incomplete."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.gfapi import require_gfapi
from tests.support.gluster.histories import FILE, brick_and_client_killed_mid_change, client_killed_after_writes
from tests.support.gluster.mirrors import Driver, Mirror, running_mirror
from tests.support.gluster.real_gluster import Gluster, require_gluster
from tests.support.gluster.sessions import Kind
from tests.support.gluster.volfiles import Option, heal_daemon_volfile, replicate_volfile
from tests.support.scenarios.brick_contents import contents, differences, pending_heals
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

ALWAYS_PRE_OP: dict[str, Option] = {"optimistic-change-log": "off", "self-heal-daemon": "off"}
UNHEALED_BY_GLUSTERSHD = ("rename-over", "rename-directory", "rename-directory-over")
"""Interrupted renames that glustershd never heals, even its own: two objects at one name, or a directory at two."""

type History = Callable[[Driver], None]


@pytest.fixture(params=[client_killed_after_writes, nightly(brick_and_client_killed_mid_change)])
def history(request: pytest.FixtureRequest, tmp_path: Path) -> History:
    require_gluster(tmp_path)
    require_gfapi()
    found: History = request.param
    return found


@contextmanager
def left_by(writer: Kind, history: History, directory: Path) -> Iterator[Mirror]:
    """Play a history, and yield its mirror with all bricks online and counters still pending."""
    with running_mirror(directory / "bricks", 2, faulty=history is brick_and_client_killed_mid_change) as mirror:
        history(Driver(writer, mirror, "top", dict(ALWAYS_PRE_OP)))
        mirror.reset()
        assert counters(mirror)
        yield mirror


def heal(mirror: Mirror) -> None:
    spec = mirror.workdir / "heal.vol"
    spec.write_text(replicate_volfile([brick.remote for brick in mirror.bricks]))
    with volgraph.open_sync(spec) as volume:
        assert volume.heal().clean
    assert [mark for directory in mirror.directories for mark in pending_heals(directory)] == []
    assert differences(*map(contents, mirror.directories)) == []


def counters(mirror: Mirror) -> list[str]:
    """Return the pending counters, except those that glustershd never clears."""
    found = [mark for directory in mirror.directories for mark in pending_heals(directory) if "trusted.afr" in mark]
    return [mark for mark in found if not any(f"/top/{place}" in mark for place in UNHEALED_BY_GLUSTERSHD)]


def test_volgraph_heals_after_killed_glusterfs_client(history: History, tmp_path: Path) -> None:
    with left_by("theirs", history, tmp_path) as mirror:
        heal(mirror)


def test_glustershd_heals_after_killed_volgraph_client(history: History, tmp_path: Path, gluster: Gluster) -> None:
    """Granular entry heal must be off: it would clear the flag without seeing a change of unknown outcome."""
    with left_by("ours", history, tmp_path) as mirror:
        spec = heal_daemon_volfile([brick.remote for brick in mirror.bricks])
        daemon = gluster.heal_daemon("shd", spec.replace("granular-entry-heal on", "granular-entry-heal off"))
        wait_until(lambda: not counters(mirror), "the daemon has healed what it can")
        daemon.stop()
        remaining = differences(*map(contents, mirror.directories))
        assert [
            each for each in remaining if not any(f"top/{place}/" in each for place in UNHEALED_BY_GLUSTERSHD)
        ] == []
        heal(mirror)


def test_glustershd_resurrects_no_entry_removed_during_outage(tmp_path: Path, gluster: Gluster) -> None:
    """The brick is killed while the client holds an eager lock, so the directory is still dirty there."""
    require_gluster(tmp_path)
    with running_mirror(tmp_path / "bricks", 2, faulty=True) as mirror:
        play = Driver("ours", mirror, "top", {"self-heal-daemon": "off", "eager-entry-lock": "auto"})
        play.client()
        play.do("", ("mkdir", ""), *FILE, ("create", "g", 1), ("close", 1))
        play.kill(1)
        play.wait_for_children()
        play.do("", ("unlink", "f"), ("unlink", "g"), ("mkdir", "g"))
        play.stop_client()
        assert any("volgraph-names.dirty" in mark for mark in pending_heals(mirror.directories[1]))

        mirror.reset()
        daemon = gluster.heal_daemon("shd", heal_daemon_volfile([brick.remote for brick in mirror.bricks]))
        wait_until(lambda: not differences(*map(contents, mirror.directories)), "the daemon has healed all")
        daemon.stop()

        assert [os.listdir(directory / "top") for directory in mirror.directories] == [["g"], ["g"]]
        assert all((directory / "top/g").is_dir() for directory in mirror.directories)
