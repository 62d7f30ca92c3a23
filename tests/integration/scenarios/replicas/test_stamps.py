"""Cases in which a brick's stamp must not let the journal win."""

import shutil
import subprocess
import sys
from pathlib import Path

import volgraph
from tests.support.forked.process import start_python
from tests.support.mirrors import disk_mirror
from volgraph.translators import Posix

SNAPSHOT_HEAL_WRITE_DIE = """
import os, subprocess, threading, volgraph
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.mirror.membership.generations import Generations

passed, advance = threading.Event(), Generations._advance_once

async def advance_and_notify(self):
    await advance(self)
    if os.path.exists("b/x") and not self._due:
        passed.set()

Generations._advance_once = advance_and_notify

bricks = [Posix(name, directory=os.path.abspath(name)) for name in "ab"]
with volgraph.open_sync(Afr("m", bricks, self_heal_daemon=False)) as vol:
    vol.write_bytes("/x", b"x")
    vol.fsync("/")
    assert passed.wait(60)  # the snapshot must have the generation number that follows the write
    subprocess.run(["cp", "-a", "b", "snapshot"], check=True)
    vol.heal()
    with vol.open("/f", "r+b") as file:
        file.write(b"version 3")
    vol.fsync("/f")
    os._exit(0)
"""


def opened(directory: Path) -> volgraph.VolumeSync:
    return volgraph.open_sync(disk_mirror(directory / "a", directory / "b", name="m"))


def write_and_take_a_offline(directory: Path) -> None:
    for name in "ab":
        (directory / name).mkdir()
    with opened(directory) as vol:
        vol.write_bytes("/f", b"v1")
    (directory / "a").rename(directory / "offline")


def contents_after_heal(directory: Path) -> list[bytes]:
    with opened(directory) as vol:
        vol.heal()
        return [vol.read_bytes(f"/{name}") for name in vol.listdir("/")]


def test_write_to_brick_opened_without_mirror_counts_as_edit(tmp_path: Path) -> None:
    write_and_take_a_offline(tmp_path)
    with opened(tmp_path) as vol:
        vol.unlink("/f")
    with volgraph.open_sync(Posix("a", directory=str(tmp_path / "offline"))) as vol, vol.open("/f", "ab") as file:
        file.write(b"+edit")
    (tmp_path / "offline").rename(tmp_path / "a")
    assert contents_after_heal(tmp_path) == [b"v1+edit"]


def test_rolled_back_journal_does_not_destroy_later_write(tmp_path: Path) -> None:
    write_and_take_a_offline(tmp_path)
    with opened(tmp_path) as vol, vol.open("/f", "ab") as file:
        file.write(b"+v2")
    (tmp_path / "offline").rename(tmp_path / "a")
    assert start_python([sys.executable, "-c", SNAPSHOT_HEAL_WRITE_DIE], cwd=tmp_path).wait() == 0
    shutil.rmtree(tmp_path / "b")
    subprocess.run(["cp", "-a", "snapshot", "b"], cwd=tmp_path, check=True)
    assert b"version 3" in contents_after_heal(tmp_path)
