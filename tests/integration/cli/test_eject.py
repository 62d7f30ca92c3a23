"""A person takes one disk of a mirror out, while programs use the other one."""

import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirrors import memory_mirror
from tests.support.sharing.scene import program, write_mirror_spec
from tests.support.waiting import wait_until
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.translators import Afr, Posix

pytestmark = pytest.mark.anyio


async def test_work_goes_on_and_the_disk_gets_what_it_missed(tmp_path: Path) -> None:
    spec = write_mirror_spec(tmp_path)
    async with volgraph.open(spec) as vol:
        async with vol.open("/open", "wb") as file:
            await file.write(b"before, ")
            assert await admin_of(vol.graph).eject("b") == [] or os.path.ismount(tmp_path)
            assert (tmp_path / "b" / "open").read_bytes() == b"before, "
            await file.write(b"after")
        assert (tmp_path / "b" / "open").read_bytes() == b"before, "

        await admin_of(vol.graph).eject("b", undo=True)
        await vol.heal()
        assert (tmp_path / "b" / "open").read_bytes() == b"before, after"


async def test_the_last_whole_copy_stays(tmp_path: Path) -> None:
    a, b = (Posix(name, directory=str(tmp_path / name)) for name in "ab")
    for name in "ab":
        (tmp_path / name).mkdir()
    mirror = Afr("mirror", [a, b], self_heal_daemon=False)
    async with volgraph.open(mirror) as vol:
        await admin_of(vol.graph).eject("a")
        with pytest.raises(OSError, match="mirror needs b") as refused:
            await admin_of(vol.graph).eject("b")
        assert refused.value.errno == errno.EBUSY
        await vol.write_bytes("/new", b"only on b")
        await admin_of(vol.graph).eject("a", undo=True)
        with pytest.raises(OSError, match="run: volgraph heal"):
            await admin_of(vol.graph).eject("b")
        await vol.heal()
        await admin_of(vol.graph).eject("b")
        assert await vol.read_bytes("/new") == b"only on b"


async def test_only_a_disk_of_this_machine_can_be_ejected(tmp_path: Path) -> None:
    async with Graph(memory_mirror()) as graph:
        with pytest.raises(OSError, match="b has no disk on this machine"):
            await admin_of(graph).eject("b")
        with pytest.raises(OSError, match="one of a, b"):
            await admin_of(graph).eject("c")


def test_the_command_says_once_that_the_copy_goes(tmp_path: Path) -> None:
    told = command("eject", write_mirror_spec(tmp_path), "b")

    assert (told.returncode, told.stderr) == (0, "")
    assert told.stdout.startswith("b is ejected")


def test_the_program_that_has_the_disks_lets_go_and_others_come_in_by_the_other_one(tmp_path: Path) -> None:
    spec = write_mirror_spec(tmp_path)
    with program(spec) as owner, volgraph.open_sync(spec) as vol:
        told = command("eject", spec, "a")
        assert told.stdout.startswith("a is ejected"), told
        assert f"volgraph eject --undo {spec} a" in told.stdout
        held = set[str]()
        for file in os.scandir(f"/proc/{owner.pid}/fd"):
            with suppress(FileNotFoundError):  # it was just closed
                held.add(os.readlink(file.path))
        assert not [file for file in held if file.startswith(str(tmp_path / "a"))]
        wait_until(lambda: not (tmp_path / "a/.glusterfs/volgraph.sock").exists(), "the control socket to close")

        vol.write_bytes("/new", b"new")
        assert owner.tell("vol.read_bytes('/new')") == "b'new'"
        assert command("eject", "--undo", spec, "a").stdout == "a is in use again\n"


def test_other_programs_are_told_why_a_file_of_a_pool_cannot_be_reached(tmp_path: Path) -> None:
    spec = Path(write_mirror_spec(tmp_path))
    (tmp_path / "names").mkdir()
    names = "volume names\n  type storage/posix\n  option directory names\nend-volume\n"
    spec.write_text(names + spec.read_text().replace("cluster/afr", "cluster/unify\n  option namespace names"))
    with program(str(spec)):
        disk = "a" if (tmp_path / "a/hello").exists() else "b"
        assert command("eject", str(spec), disk).returncode == 0
        told = command("cat", f"{spec}:/hello").stderr

    assert f"({disk}: ejected" in told


def test_a_disk_that_a_command_has_used_is_taken_back(tmp_path: Path) -> None:
    """With the other disk lost, no command reaches the program. It would go on without what they write."""
    spec = write_mirror_spec(tmp_path)
    with program(spec) as owner:
        owner.tell("vol.write_bytes('/f', b'old')")
        assert command("eject", spec, "b").returncode == 0
        (tmp_path / "a").rename(tmp_path / "away")
        (tmp_path / "new").write_bytes(b"new")

        assert command("cp", str(tmp_path / "new"), f"{spec}:/f").returncode == 0

        wait_until(lambda: owner.tell("vol.status().children[1].state") == "up", "b to come up")
        assert owner.tell("vol.read_bytes('/f')") == "b'new'"
