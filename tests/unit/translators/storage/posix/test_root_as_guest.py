"""Root uses the mirror of an ordinary user, as with sudo. That must not lock the user out of anything."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.ordinary_user import USER, in_a_process_of_its_own, users_folder
from volgraph.translators import Posix

pytestmark = pytest.mark.skipif(not AS_ROOT, reason="needs root")

HANDLE = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f-]+")


@pytest.fixture
def folders(tmp_path: Path) -> Iterator[list[Path]]:
    """Two directories of the user's."""
    with volgraph.open_sync(
        disk_mirror(tmp_path, self_heal_daemon=False)
    ) as vol:  # loads what the user may not be able to read
        vol.heal()
    with users_folder() as above:
        made = [above / name for name in "ab"]
        for folder in made:
            folder.mkdir()
            os.chown(folder, USER.pw_uid, USER.pw_gid)
        yield made


def used_by_the_user(folders: list[Path]) -> str:
    """Make one object of each kind; return the contents of the files."""

    def work() -> str:
        with volgraph.open_sync(disk_mirror(*folders, self_heal_daemon=False)) as vol:
            vol.write_bytes("/of-the-user", b"mine")
            vol.mkdir("/folder-of-the-user")
            vol.rename("/of-the-user", "/folder-of-the-user/moved")
            told = [vol.read_bytes(f"/{name}") for name in vol.listdir("/") if name != "folder-of-the-user"]
            vol.unlink("/folder-of-the-user/moved")
            vol.rmdir("/folder-of-the-user")
            assert vol.heal(full=True).clean
        return b"".join(told).decode()

    return in_a_process_of_its_own(work)


def roots_own(folders: list[Path]) -> list[str]:
    """What belongs to root below `.glusterfs`, except for files of the volume."""
    return [
        os.path.join(above, name)
        for folder in folders
        for above, below, files in os.walk(folder / ".glusterfs")
        for name in below + files
        if os.lstat(os.path.join(above, name)).st_uid == 0 and not HANDLE.fullmatch(name)
    ]


@pytest.mark.parametrize("first", ["the user", "root"])
def test_the_user_goes_on_after_root_has_written(folders: list[Path], first: str) -> None:
    """Makes 30 files, because nearly each then has a folder of handles of its own."""
    if first == "the user":
        used_by_the_user(folders)
    with volgraph.open_sync(disk_mirror(*folders, self_heal_daemon=False)) as vol:
        for number in range(30):
            vol.write_bytes(f"/f{number}", b"r")
        vol.mkdir("/d")
        vol.rmdir("/d")

    assert roots_own(folders) == []
    assert (folders[0] / "f1").stat().st_uid == 0
    assert used_by_the_user(folders) == "r" * 30


def test_what_root_once_kept_for_itself_is_given_back_when_root_comes_again(folders: list[Path]) -> None:
    used_by_the_user(folders)
    for folder in folders:
        for above, below, files in os.walk(folder / ".glusterfs"):
            for name in below + files:
                os.chown(os.path.join(above, name), 0, 0, follow_symlinks=False)
    with volgraph.open_sync(disk_mirror(*folders, self_heal_daemon=False)) as vol:
        vol.write_bytes("/f", b"r")

    assert roots_own(folders) == []
    assert used_by_the_user(folders) == "r"


def test_a_brick_of_roots_stays_so_whoever_has_its_root(tmp_path: Path) -> None:
    """On a server's brick the owner of the volume's root has no right to the files of other users."""
    with volgraph.open_sync(Posix("p", directory=str(tmp_path))) as vol:
        vol.chown("/", USER.pw_uid, USER.pw_gid)
    with volgraph.open_sync(Posix("p", directory=str(tmp_path))) as vol:
        vol.write_bytes("/f", b"r")

    assert {path.lstat().st_uid for path in (tmp_path / ".glusterfs").rglob("*")} == {0}
