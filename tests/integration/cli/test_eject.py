"""Ejecting one disk of a volume while clients use the others."""

import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirror_kinds import MirrorKind, on_both_kinds, on_recommended
from tests.support.mirrors import memory_mirror
from tests.support.rules import blame_mirror
from tests.support.sharing.client_processes import client_process, write_mirror_spec
from tests.support.waiting import wait_until
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio


@pytest.fixture
def spec(tmp_path: Path, mirror_kind: MirrorKind) -> str:
    mirror_kind.make_directories(tmp_path)
    (tmp_path / "mirror.vol").write_text(mirror_kind.disk_volfile())
    return str(tmp_path / "mirror.vol")


@on_both_kinds
async def test_writes_continue_during_eject_and_are_healed_after_undo(spec: str, tmp_path: Path) -> None:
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


async def test_eject_refuses_last_up_to_date_replica(tmp_path: Path) -> None:
    a, b = (Posix(name, directory=str(tmp_path / name)) for name in "ab")
    for name in "ab":
        (tmp_path / name).mkdir()
    mirror = blame_mirror("mirror", [a, b], self_heal_daemon=False)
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


async def test_eject_refuses_diskless_or_unknown_replica(tmp_path: Path) -> None:
    async with Graph(memory_mirror()) as graph:
        with pytest.raises(OSError, match="b has no disk on this machine"):
            await admin_of(graph).eject("b")
        with pytest.raises(OSError, match="one of a, b"):
            await admin_of(graph).eject("c")


@on_recommended
def test_eject_command_confirms_without_warnings(spec: str) -> None:
    result = command("eject", spec, "b")

    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.startswith("b is ejected")


@on_recommended
def test_owner_releases_ejected_disk_and_keeps_serving_clients(spec: str, tmp_path: Path) -> None:
    with client_process(spec) as owner, volgraph.open_sync(spec) as vol:
        result = command("eject", spec, "a")
        assert result.stdout.startswith("a is ejected"), result
        assert f"volgraph eject --undo {spec} a" in result.stdout
        held = set[str]()
        for file in os.scandir(f"/proc/{owner.pid}/fd"):
            with suppress(FileNotFoundError):  # it was just closed
                held.add(os.readlink(file.path))
        assert not [file for file in held if file.startswith(str(tmp_path / "a"))]
        wait_until(lambda: not (tmp_path / "a/.glusterfs/volgraph.sock").exists(), "the control socket to close")

        vol.write_bytes("/new", b"new")
        assert owner.evaluate("vol.read_bytes('/new')") == "b'new'"
        assert command("eject", "--undo", spec, "a").stdout == "a is in use again\n"


def test_read_from_ejected_pool_disk_reports_the_cause(tmp_path: Path) -> None:
    spec = Path(write_mirror_spec(tmp_path))
    (tmp_path / "names").mkdir()
    names = "volume names\n  type storage/posix\n  option directory names\nend-volume\n"
    spec.write_text(names + spec.read_text().replace("cluster/afr", "cluster/unify\n  option namespace names"))
    with client_process(str(spec)):
        disk = "a" if (tmp_path / "a/hello").exists() else "b"
        assert command("eject", str(spec), disk).returncode == 0
        result = command("cat", f"{spec}:/hello").stderr

    assert f"({disk}: ejected" in result


def test_owner_reclaims_ejected_disk_that_a_command_wrote_to(spec: str, tmp_path: Path) -> None:
    """With the other disk lost, commands cannot reach the owner, which would otherwise miss their writes."""
    with client_process(spec) as owner:
        owner.evaluate("vol.write_bytes('/f', b'old')")
        assert command("eject", spec, "b").returncode == 0
        (tmp_path / "a").rename(tmp_path / "away")
        (tmp_path / "new").write_bytes(b"new")

        assert command("cp", str(tmp_path / "new"), f"{spec}:/f").returncode == 0

        wait_until(lambda: owner.evaluate("vol.status().children[1].state") == "up", "b to come up")
        assert owner.evaluate("vol.read_bytes('/f')") == "b'new'"
