"""The disks of a pool as its operator sees them: their free space, and whether they are left alone when idle."""

import os
import shutil
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import InterceptingDisk
from volgraph.cli.main import main
from volgraph.graph import Seams
from volgraph.testing.in_place import write_in_place
from volgraph.translators.storage.posix.disk import recovery

pytestmark = pytest.mark.virtual_time

DATA = b"x" * 100_000


@pytest.fixture(autouse=True)
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        os.mkdir(name)
    Path("a/film").write_bytes(DATA)
    assert main(["init", "--pool", "p.vol", "a", "b"]) == 0


def move(name: str) -> None:
    """Move a file with its xattrs, as `rsync -aX --remove-source-files` does."""
    shutil.copy2(f"a/{name}", f"b/{name}")
    os.unlink(f"a/{name}")


def nameless_on_a() -> int:
    return sum(not path.is_symlink() and path.stat().st_nlink == 1 for path in Path("a").glob(".glusterfs/??/??/*"))


def test_pool_size_counts_shared_file_system_once() -> None:
    with volgraph.open_sync("p.vol") as vol:
        assert vol.statvfs("/").f_blocks == os.statvfs("a").f_blocks


def test_adopt_frees_space_of_files_moved_between_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "PAGE_HANDLES", 3)
    names = ["film", *(f"f{number}" for number in range(20))]
    for name in names:
        Path("a", name).write_bytes(DATA)
    assert main(["adopt", "p.vol"]) == 0
    for name in names:
        move(name)
    assert nameless_on_a() == len(names)
    assert main(["adopt", "p.vol"]) == 0  # without root, the gfid is not in an xattr and stays behind
    assert nameless_on_a() == 0
    with volgraph.open_sync("p.vol") as vol:
        assert all(vol.read_bytes(f"/{name}") == DATA for name in names)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can copy a gfid")
@pytest.mark.parametrize("command", [["heal", "p.vol"], ["balance", "p.vol"], ["drain", "p.vol", "a"]], ids=min)
def test_space_is_freed_although_moved_file_was_rewritten(command: list[str]) -> None:
    move("film")
    with volgraph.open_sync("p.vol") as vol:
        write_in_place(vol, "/film", b"later")
    assert main(command) == 0
    assert nameless_on_a() == 0
    assert Path("b/film").read_bytes() == b"later"


def test_moved_file_handle_is_kept_if_copy_is_incomplete() -> None:
    before = os.stat("a/film")
    move("film")
    os.truncate("b/film", 10)
    os.utime("b/film", ns=(before.st_atime_ns, before.st_mtime_ns))
    for _ in range(2):
        main(["heal", "p.vol"])
    assert nameless_on_a() == 1


def test_handle_of_file_deleted_on_disk_stays_until_volume_unlink() -> None:
    os.unlink("a/film")
    assert main(["heal", "p.vol"]) == 1
    assert nameless_on_a() == 1
    assert main(["rm", "p.vol:/film"]) == 0
    assert main(["heal", "p.vol"]) == 0
    assert nameless_on_a() == 0


class CountingDisk(InterceptingDisk):
    """Counts all calls but the stats of a brick's own directory, which is open, and so cached."""

    calls = 0

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        path = os.readlink(f"/proc/self/fd/{args[0]}") if name == "fstat" else args[0] if name == "stat" else ""
        self.calls += not os.fsdecode(path).endswith(".glusterfs")
        return call(*args, **kwargs)


@pytest.mark.anyio
@pytest.mark.parametrize("checks", [False, True])
async def test_idle_pool_wakes_its_disks_only_for_health_checks(checks: bool) -> None:
    if checks:
        Path("p.vol").write_text(Path("p.vol").read_text().replace("check-interval 0", "check-interval 30"))
    seams = Seams()
    disk = seams.blocking.disk = CountingDisk()
    async with volgraph.open("p.vol", seams=seams) as vol:
        await vol.write_bytes("/new", DATA)
        await anyio.sleep(60)  # the generation number is written after a change
        before = disk.calls
        await anyio.sleep(7200 if not checks else 60)
        assert (disk.calls > before) is checks
