"""Root uses the mirror of an ordinary user, as with sudo. That must not lock the user out of anything."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.unprivileged import USER, run_unprivileged, user_directory
from volgraph.translators import Posix

pytestmark = pytest.mark.skipif(not AS_ROOT, reason="needs root")

HANDLE = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f-]+")


@pytest.fixture
def directories(tmp_path: Path) -> Iterator[list[Path]]:
    """Two directories of the user's."""
    with volgraph.open_sync(
        disk_mirror(tmp_path, self_heal_daemon=False)
    ) as vol:  # loads what the user may not be able to read
        vol.heal()
    with user_directory() as above:
        made = [above / name for name in "ab"]
        for directory in made:
            directory.mkdir()
            os.chown(directory, USER.pw_uid, USER.pw_gid)
        yield made


def use_as_user(directories: list[Path]) -> str:
    """Make one object of each kind; return the contents of the files."""

    def work() -> str:
        with volgraph.open_sync(disk_mirror(*directories, self_heal_daemon=False)) as vol:
            vol.write_bytes("/of-the-user", b"mine")
            vol.mkdir("/folder-of-the-user")
            vol.rename("/of-the-user", "/folder-of-the-user/moved")
            contents = [vol.read_bytes(f"/{name}") for name in vol.listdir("/") if name != "folder-of-the-user"]
            vol.unlink("/folder-of-the-user/moved")
            vol.rmdir("/folder-of-the-user")
            assert vol.heal(full=True).clean
        return b"".join(contents).decode()

    return run_unprivileged(work)


def owned_by_root(directories: list[Path]) -> list[str]:
    """Return the paths below `.glusterfs` that root owns, except for handles."""
    return [
        os.path.join(above, name)
        for directory in directories
        for above, below, files in os.walk(directory / ".glusterfs")
        for name in below + files
        if os.lstat(os.path.join(above, name)).st_uid == 0 and not HANDLE.fullmatch(name)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("first", ["the user", "root"])
def test_users_mirror_stays_usable_after_root_writes_to_it(directories: list[Path], first: str) -> None:
    """With 30 files, root creates many new handle directories."""
    if first == "the user":
        use_as_user(directories)
    with volgraph.open_sync(disk_mirror(*directories, self_heal_daemon=False)) as vol:
        for number in range(30):
            vol.write_bytes(f"/f{number}", b"r")
        vol.mkdir("/d")
        vol.rmdir("/d")

    assert owned_by_root(directories) == []
    assert (directories[0] / "f1").stat().st_uid == 0
    assert use_as_user(directories) == "r" * 30


@pytest.mark.slow
def test_root_chowns_root_owned_metadata_back_to_brick_owner(directories: list[Path]) -> None:
    use_as_user(directories)
    for directory in directories:
        for above, below, files in os.walk(directory / ".glusterfs"):
            for name in below + files:
                os.chown(os.path.join(above, name), 0, 0, follow_symlinks=False)
    with volgraph.open_sync(disk_mirror(*directories, self_heal_daemon=False)) as vol:
        vol.write_bytes("/f", b"r")

    assert owned_by_root(directories) == []
    assert use_as_user(directories) == "r"


def test_roots_brick_metadata_stays_root_owned_after_volume_chown(tmp_path: Path) -> None:
    """On a server's brick the owner of the volume's root has no right to the files of other users."""
    with volgraph.open_sync(Posix("p", directory=str(tmp_path))) as vol:
        vol.chown("/", USER.pw_uid, USER.pw_gid)
    with volgraph.open_sync(Posix("p", directory=str(tmp_path))) as vol:
        vol.write_bytes("/f", b"r")

    assert {path.lstat().st_uid for path in (tmp_path / ".glusterfs").rglob("*")} == {0}
