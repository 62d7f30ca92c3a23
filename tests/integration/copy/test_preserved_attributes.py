"""A copy keeps types, owners, modes, times, extended attributes, holes and hard links, into a volume and out of it."""

import os
import stat
import subprocess
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import volgraph
from volgraph import Translator, Volume
from volgraph.copy.trees import User, kept, mode_of
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.anyio

IS_ROOT = os.geteuid() == 0
MEBI = 1 << 20


def snapshot(root: Path) -> dict[str, Any]:
    """Return the preserved attributes of every entry below a directory, and the groups of hard links."""
    found, names = {}, defaultdict(list)
    for directory, directories, files in os.walk(root):
        for name in (".", *directories, *files):
            path = os.path.normpath(os.path.join(directory, name))
            seen = os.lstat(path)
            inside = os.path.relpath(path, root)
            names[seen.st_ino].append(inside)
            xattrs = {key: os.getxattr(path, key, follow_symlinks=False) for key in _listed(path)}
            found[inside] = (*_plain(seen), _contents(path, seen), xattrs)
    groups = sorted(sorted(set(each)) for each in names.values() if len(set(each)) > 1)
    return {"names": found, "hard links": groups}


def _plain(seen: os.stat_result) -> tuple[int, ...]:
    return seen.st_mode, seen.st_uid, seen.st_gid, seen.st_mtime_ns, seen.st_rdev


def _listed(path: str) -> list[str]:
    return [name for name in os.listxattr(path, follow_symlinks=False) if name.startswith("user.")]


def _contents(path: str, seen: os.stat_result) -> bytes:
    if stat.S_ISLNK(seen.st_mode):
        return os.fsencode(os.readlink(path))
    return Path(path).read_bytes() if stat.S_ISREG(seen.st_mode) else b""


def make_tree(root: Path) -> None:
    (root / "d/empty").mkdir(parents=True)
    (root / "file").write_bytes(b"text")
    (root / "d/big").write_bytes(os.urandom(3 * MEBI + 7))
    (root / "none").write_bytes(b"")
    with (root / "holes").open("wb") as file:
        for offset in (2 * MEBI, 5 * MEBI):
            file.seek(offset)
            file.write(b"data")
        file.truncate(9 * MEBI)
    os.link(root / "file", root / "d/same")
    os.link(root / "file", root / "d/empty/third")
    os.symlink("../file", root / "d/link")
    os.symlink("/nowhere", root / "dangling")
    os.link(root / "dangling", root / "dangling-too", follow_symlinks=False)
    os.mkfifo(root / "fifo", 0o640)
    Path(os.fsdecode(os.fsencode(root) + b"/\xff\n")).write_bytes(b"odd")
    for path, key in (("file", "user.one"), ("d", "user.of-a-directory"), ("none", "user.empty")):
        os.setxattr(root / path, key, b"" if path == "none" else b"\0value\xff")
    if IS_ROOT:
        os.mknod(root / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
        os.mknod(root / "socket", stat.S_IFSOCK | 0o600)
        os.chown(root / "d/big", 1234, 4321)
        os.chown(root / "d/link", 1234, 4321, follow_symlinks=False)
    os.chmod(root / "file", 0o4604)
    os.chmod(root / "none", 0o444)
    for path in ("file", "dangling", "fifo", "d/empty"):
        os.utime(root / path, ns=(11, 22_000_000_033), follow_symlinks=False)
    os.chmod(root / "d/empty", 0o555)
    os.utime(root / "d", ns=(7, 8))


async def test_tree_round_trips_with_all_attributes(vol: Volume, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    make_tree(source)
    count = await vol.copy_in(source, "/copy")
    out = await vol.copy_out("/copy", target)

    assert snapshot(target) == snapshot(source)
    assert out == count
    specials = 3 if IS_ROOT else 1
    assert (count.files, count.links, count.directories, count.symlinks, count.specials) == (5, 3, 3, 2, specials)
    assert count.bytes < 4 * MEBI  # the holes were not read
    assert count.failed == 0


async def test_copying_again_changes_nothing(vol: Volume, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    make_tree(source)
    if not IS_ROOT:  # another user may not write to the read-only file that is already there; cp(1) does the same
        os.chmod(source / "none", 0o644)
        os.chmod(source / "d/empty", 0o755)
    for _ in range(2):
        await vol.copy_in(source, "/copy")
    for _ in range(2):
        await vol.copy_out("/copy", target)

    assert snapshot(target) == snapshot(source)


async def test_copy_between_volumes_preserves_all_attributes(vol: Volume, tmp_path: Path, anyio_backend: str) -> None:
    from volgraph.copy import Copy, VolumeTree

    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    make_tree(source)
    await vol.copy_in(source, "/copy")
    async with volgraph.open(Memory("other")) as other:
        await Copy(VolumeTree(vol), VolumeTree(other)).run("/copy", "/again")
        await other.copy_out("/again", target)

    assert snapshot(target) == snapshot(source)


async def test_copy_in_matches_cp_archive_mode(tmp_path: Path, anyio_backend: str) -> None:
    source, target, brick = tmp_path / "source", tmp_path / "target", tmp_path / "brick"
    for directory in (source, brick):
        directory.mkdir()
    make_tree(source)
    subprocess.run(["cp", "-a", source, target], check=True)
    async with volgraph.open(Posix("p", directory=str(brick))) as vol:
        await vol.copy_in(source, "/copy")

    assert snapshot(brick / "copy") == snapshot(target)


@pytest.mark.skipif(not IS_ROOT, reason="capabilities are for root")
async def test_copy_preserves_file_capabilities(tmp_path: Path, anyio_backend: str) -> None:
    """This holds in both directions, for a file of another owner."""
    key, may_bind = "security.capability", bytes.fromhex("0100000200040000000000000000000000000000")
    (tmp_path / "brick").mkdir()
    (tmp_path / "tool").write_bytes(b"program")
    os.chown(tmp_path / "tool", 12, 34)
    os.setxattr(tmp_path / "tool", key, may_bind)
    async with volgraph.open(Posix("p", directory=str(tmp_path / "brick"))) as vol:
        await vol.copy_in(tmp_path / "tool", "/tool")
        await vol.copy_out("/tool", tmp_path / "back")

    for path in ("brick/tool", "back"):
        assert (os.getxattr(tmp_path / path, key), (tmp_path / path).stat().st_uid) == (may_bind, 12)


@pytest.mark.parametrize(
    "make", [lambda directory: Memory("m"), lambda directory: Posix("p", directory=str(directory))]
)
async def test_sparse_gibibyte_file_is_copied_without_reading_holes(
    tmp_path: Path, anyio_backend: str, make: Callable[[Path], Translator]
) -> None:
    (tmp_path / "brick").mkdir()
    with (tmp_path / "hole").open("wb") as file:
        file.seek(512 * MEBI)
        file.write(b"in the middle")
        file.truncate(1024 * MEBI)
    async with volgraph.open(make(tmp_path / "brick")) as vol:
        into = await vol.copy_in(tmp_path / "hole", "/hole")
        inside = await vol.stat("/hole")
        out = await vol.copy_out("/hole", tmp_path / "back")
    back = (tmp_path / "back").stat()

    assert max(into.bytes, out.bytes) < MEBI
    assert inside.st_size == back.st_size == 1024 * MEBI
    assert max(inside.st_blocks, back.st_blocks) * 512 < MEBI
    with (tmp_path / "back").open("rb") as file:
        file.seek(512 * MEBI)
        assert file.read(20) == b"in the middle" + bytes(7)


SHAPES = st.lists(
    st.tuples(
        st.sampled_from(("file", "directory", "symlink", "link", "fifo")),
        st.binary(min_size=1, max_size=12).filter(lambda name: not {0, 47} & set(name) and name not in (b".", b"..")),
        st.integers(0, 7),
        st.integers(0o400, 0o777),
        st.integers(0, 2**40),
    ),
    max_size=12,
)


def build_tree(root: Path, shape: list[tuple[str, bytes, int, int, int]]) -> None:
    """Create a generated tree. Each entry goes into one of the directories created so far."""
    directories, files = [os.fsencode(root)], list[bytes]()
    for kind, name, number, mode, time in shape:
        path = os.path.join(directories[number % len(directories)], name)
        if os.path.lexists(path):
            continue
        if kind == "directory":
            os.mkdir(path, mode | 0o700)
            directories.append(path)
        elif kind == "symlink":
            os.symlink(name, path)
        elif kind == "fifo":
            os.mkfifo(path, mode)
        elif kind == "link" and files:
            os.link(files[number % len(files)], path)
        else:
            with open(path, "wb") as file:
                file.seek(number * 70_000)
                file.write(name)
            os.chmod(path, mode)
            files.append(path)
        os.utime(path, ns=(time, time), follow_symlinks=False)


@pytest.mark.parametrize("kind", ["memory", "posix"])
def test_random_trees_round_trip_with_all_attributes(tmp_path_factory: pytest.TempPathFactory, kind: str) -> None:
    @settings(max_examples=20)
    @given(SHAPES)
    def round_trip(shape: list[tuple[str, bytes, int, int, int]]) -> None:
        directory = tmp_path_factory.mktemp(kind)
        for name in ("source", "brick"):
            (directory / name).mkdir()
        build_tree(directory / "source", shape)
        top: Translator = Memory("m") if kind == "memory" else Posix("p", directory=str(directory / "brick"))
        with volgraph.open_sync(top) as vol:
            count = vol.copy_in(directory / "source", "/t")
            assert vol.copy_out("/t", directory / "target") == count
        assert snapshot(directory / "target") == snapshot(directory / "source")

    round_trip()


async def test_copy_drops_foreign_setid_bits_and_internal_xattrs(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"")
    os.chmod(tmp_path / "f", 0o6755)
    seen = (tmp_path / "f").stat()
    other, root = User(seen.st_uid + 1, seen.st_gid), User(0, 0)
    assert mode_of(seen, owned=False, user=other) == 0o755
    assert kept({"user.a": b"", "trusted.b": b""}, other) == {"user.a": b""}
    assert mode_of(seen, owned=True, user=root) == 0o6755
    assert kept({"trusted.gfid": b"", "trusted.afr.dirty": b"", "security.selinux": b""}, root) == {}
