"""A replaced disk returns: either a retired one, or the real one whose empty mount point was accepted."""

import os
import re
import shutil
from pathlib import Path

import anyio
import pytest

from tests.support.commands import Run
from tests.support.mirrors import disk_mirror
from tests.support.scenarios.disk_mirrors import (
    SAVE_METHODS,
    Save,
    common_files,
    files,
    healed_files,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from tests.support.scenarios.serving import ServerProcess, mirror_of
from tests.support.status import findings, health_of
from tests.support.waiting import HANG_SECONDS
from volgraph import Health, VolumeSync
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.graph.status.diagnosis import absences
from volgraph.testing.in_place import write_in_place

REPLACED = "trusted.afr.mirror.replaced.volgraph-id"


def replace(vol_disks: tuple[Path, Path], disk: Path) -> Path:
    """Replace a disk with an empty one and fill it. Return the old disk."""
    old = disk.rename(disk.with_suffix(".drawer"))
    disk.mkdir()
    with open_disk_mirror(*vol_disks) as vol:
        assert vol.heal(accept=disk.name).clean
    return old


@pytest.fixture
def first_b(a: Path, b: Path) -> Path:
    """The first disk of `b`. Since then a photo was changed, and others were removed, so it has more files."""
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/trip")
    write_replicated(a, b, photo=b"old", gone=b"gone", gone_too=b"gone")
    retired = replace((a, b), b)
    replace((a, b), a)
    with open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/photo", b"NEW")
        vol.unlink("/gone")
        vol.unlink("/gone_too")
        assert vol.heal(verify=True).clean
    return retired


def put_back(old: Path, disk: Path) -> None:
    shutil.rmtree(disk)
    old.rename(disk)


def test_superseded_disk_is_quarantined_and_volume_stays_available(a: Path, b: Path, first_b: Path) -> None:
    put_back(first_b, b)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/photo") == b"NEW"
        assert ("superseded", "b") in findings(vol.health())
        assert vol.heal(accept="b").clean
    assert common_files(a, b)["photo"] == b"NEW"
    assert not [name for name in files(a) if "conflict" in name]


def test_superseded_disk_in_other_slot_never_serves_stale_data(a: Path, b: Path, first_b: Path) -> None:
    put_back(first_b, a)
    with open_disk_mirror(a, b) as vol:
        assert vol.read_bytes("/photo") == b"NEW"
        assert vol.heal(accept="a").clean
    assert common_files(a, b)["photo"] == b"NEW"


def command(run: str, a: Path, b: Path) -> Health | None:
    """`status`, or `accept --join SPEC COPY`, as the commands do it: the mirror may be down."""

    async def running() -> Health | None:
        async with Graph(disk_mirror(a, b, self_heal_daemon=False)) as graph:
            await graph.heard_from_all(HANG_SECONDS)
            if run == "status":
                return await health_of(graph)
            await admin_of(graph).accept(run, join=True)
            return None

    return anyio.run(running)


def remove_tombstones(disk: Path) -> None:
    """Remove the tombstones, which earlier releases did not write."""
    for key in (REPLACED, REPLACED.replace("replaced", "farewells")):
        os.removexattr(disk, key)


@pytest.mark.parametrize("has_the_file", [True, False])
def test_status_prefers_current_disk_despite_fewer_files(a: Path, b: Path, first_b: Path, has_the_file: bool) -> None:
    """Most applications save by rename, after which the disks share only directories."""
    if not has_the_file:
        with open_disk_mirror(a, b) as vol:
            save_by_rename(vol, b"NEWEST")
    put_back(first_b, b)
    remove_tombstones(a)
    health = command("status", a, b)
    assert health is not None
    assert "a has 1 file and b has 3 files; a has the later state" in health.sentence
    assert [each.line for each in health.commands] == ["volgraph status SPEC", "volgraph accept --join SPEC b"]


@pytest.mark.parametrize("accepted", ["a", "b"])
@pytest.mark.parametrize("save", [None, *SAVE_METHODS])
def test_no_version_is_lost_whichever_disk_is_accepted(
    a: Path, b: Path, first_b: Path, accepted: str, save: Save | None
) -> None:
    """With `save`, the photo is also edited out of band on the current disk."""
    if save is not None:
        save(a / "photo", b"NEWEST")
    newest = files(a)["photo"]
    put_back(first_b, b)
    remove_tombstones(a)
    command(accepted, a, b)
    found = healed_files(a, b)
    assert {found["photo"], found[f"photo.conflict-{accepted}"]} == {b"old", newest}


# --- an empty mount point was accepted as a replacement disk ----------------------------------------------------------


def save_by_rename(vol: VolumeSync, data: bytes) -> None:
    vol.write_bytes("/saving", data)
    vol.rename("/saving", "/photo")


@pytest.fixture(
    params=[lambda vol, data: write_in_place(vol, "/photo", data), save_by_rename], ids=["in place", "by rename"]
)
def only_the_old_disk(request: pytest.FixtureRequest, a: Path, b: Path) -> Path:
    """`a` alone has the new photo. Then `b` alone is mounted, with an empty directory at the place of `a`. Returns the
    disk of `a`."""
    write_replicated(a, b, photo=b"old", gone=b"gone")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        request.param(vol, b"NEW")
        vol.unlink("/gone")
    disk = a.rename(a.with_suffix(".disk"))
    a.mkdir()
    return disk


def test_blank_mount_point_gets_heal_hint_before_accept_hint(a: Path, b: Path, only_the_old_disk: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        health = vol.health("m.vol")
        warnings = vol._portal.call(absences, vol.graph.nodes)
    for problems in (health.findings, warnings):
        assert [(each.code, each.node) for each in problems] == [("blank", "a"), ("may-be-newer", "a")]
    assert [each.line for each in health.commands] == ["volgraph heal m.vol", "volgraph accept m.vol a"]
    put_back(only_the_old_disk, a)
    assert healed_files(a, b) == {"photo": b"NEW"}


def test_newer_file_wins_after_mount_point_was_accepted(a: Path, b: Path, only_the_old_disk: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="a").clean
        vol.write_bytes("/later", b"made meanwhile")
    put_back(only_the_old_disk, a)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="a").clean
    assert common_files(a, b) == {"photo": b"NEW", "gone": b"gone", "later": b"made meanwhile"}


def test_file_changed_on_both_disks_keeps_both_versions(a: Path, b: Path, only_the_old_disk: Path) -> None:
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="a").clean
        write_in_place(vol, "/photo", b"today's")
    put_back(only_the_old_disk, a)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="a").clean
    assert common_files(a, b) == {"photo": b"today's", "photo.conflict-a": b"NEW", "gone": b"gone"}


@pytest.mark.parametrize("changed", [False, True], ids=["removed", "changed and removed"])
@pytest.mark.parametrize("as_whole", [False, True], ids=["by name", "renamed before"])
def test_superseded_disk_resurrects_deleted_files_and_trees_alike(
    a: Path, b: Path, changed: bool, as_whole: bool
) -> None:
    """Files in a removed directory come back just like a file that was removed alone."""
    with open_disk_mirror(a, b) as vol:
        vol.makedirs("/album/inner")
    photos = ("single", "album/one", "album/two", "album/inner/three")
    write_replicated(a, b, kept=b"kept", **dict.fromkeys(photos, b"old"))
    old = b.rename(b.with_suffix(".drawer"))
    with open_disk_mirror(a, b) as vol:
        for photo in photos if changed else ():
            vol.write_bytes(f"/{photo}", b"newer")
        if as_whole:
            vol.rename("/album", "/trash")
        vol.unlink("/single")
        vol.rmtree("/trash" if as_whole else "/album")
    b.mkdir()
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"kept": b"kept"}

    put_back(old, b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"kept": b"kept", **dict.fromkeys(photos, b"old")}


@pytest.mark.parametrize("other", ["server", "disk"])
def test_accept_refuses_to_displace_replica_of_another_machine(
    tmp_path: Path, run: Run, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the other replica is local, no second machine is involved, so the new name is accepted."""

    def run_on(machine: str, *words: str) -> tuple[int, str]:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state" / (machine if other == "server" else "")))
        return run(*words)

    brick = "volume {0}\n  type storage/posix\n  option directory {0}\nend-volume\n"
    for name in ("laptop", "desk", "a", "served"):
        (tmp_path / name).mkdir()
    laptop, desk = (str(tmp_path / name) for name in ("laptop.vol", "desk.vol"))
    with ServerProcess.brick(tmp_path / "served") as server:
        a = mirror_of(server, server).partition("volume b\n")[0] if other == "server" else brick.format("a")
        for name in ("laptop", "desk"):
            top = f"volume mirror\n  type cluster/afr\n  subvolumes {name} a\nend-volume\n"
            (tmp_path / f"{name}.vol").write_text(brick.format(name) + a + top)
        assert run_on("laptop", "mkdir", f"{laptop}:/d")[0] == 0
        status, output = run_on("desk", "accept", desk, "desk")
        assert status == (other == "server")
        if status:
            assert "called laptop" in output
            assert re.search(r"volgraph accept --anyway \S+ desk\b", output)
            assert run_on("laptop", "status", "--check", laptop)[0] == 0
            assert run_on("desk", "accept", "--anyway", desk, "desk")[0] == 0
    assert (tmp_path / "desk/d").is_dir()
