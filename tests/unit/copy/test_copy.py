"""Copies of directories into a volume, and out again."""

import errno
import os
import stat
from pathlib import Path

import pytest

from volgraph import Volume
from volgraph.graph import host

pytestmark = pytest.mark.anyio


def make_tree(root: Path) -> None:
    (root / "d/empty").mkdir(parents=True)
    (root / "d/ro").mkdir()
    (root / "file").write_bytes(b"text")
    (root / "d/big").write_bytes(os.urandom(3_000_000))
    (root / "d/ro/inside").write_bytes(b"")
    if not host.IS_WINDOWS:
        os.symlink("../file", root / "d/link")
        os.symlink("/nowhere", root / "dangling")
        os.utime(root / "dangling", ns=(5, 6), follow_symlinks=False)
        os.chmod(root / "d/ro", 0o555)
    (root / (os.fsdecode(b"\xff\n") if host.IS_LINUX else "ÿ")).write_bytes(b"\r\n\x1a")
    os.chmod(root / "file", 0o604)
    os.utime(root / "file", ns=(11, 22_000_000_033))
    os.utime(root / "d", ns=(7, 8))


def snapshot(root: Path) -> dict[bytes, tuple[int, int, bytes]]:
    """Return the mode, mtime and contents of everything below `root`."""
    found = {}
    for directory, directories, files in os.walk(os.fsencode(root)):
        for name in (b".", *directories, *files):
            path = os.path.join(directory, name)
            st = os.lstat(path)
            data = os.readlink(path) if os.path.islink(path) else b""
            if os.path.isfile(path) and not data:
                data = Path(os.fsdecode(path)).read_bytes()
            found[os.path.relpath(path, os.fsencode(root))] = (st.st_mode, st.st_mtime_ns, data)
    return found


@pytest.mark.slow
async def test_tree_round_trip_preserves_contents_and_metadata(vol: Volume, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    make_tree(source)
    count = await vol.copy_in(source, "/copy")
    out = await vol.copy_out("/copy", target)

    assert snapshot(target) == snapshot(source)
    assert (count.files, count.directories, count.symlinks) == (4, 4, 0 if host.IS_WINDOWS else 2)
    assert out == count
    assert count.bytes == 3_000_007


@pytest.mark.slow
async def test_second_copy_replaces_files_and_merges_directories(vol: Volume, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    make_tree(source)
    await vol.copy_in(source, "/copy")
    await vol.write_bytes("/copy/other", b"stays")
    (source / "file").write_bytes(b"longer than before")
    await vol.copy_in(source, "/copy")
    await vol.copy_out("/copy", target)
    await vol.copy_out("/copy", target)

    assert (target / "file").read_bytes() == b"longer than before"
    assert (target / "other").read_bytes() == b"stays"


async def test_modes_and_read_only_links_survive_repeated_copies(scratch: Volume, tmp_path: Path) -> None:
    await scratch.mkdir("/t")
    modes = {"plain": 0o644, "locked": 0o444, "": 0o755}
    for name in ("plain", "locked"):
        await scratch.write_bytes(f"/t/{name}", b"text")
    for name, mode in modes.items():
        await scratch.chmod(f"/t/{name}", mode)
    await scratch.link("/t/locked", "/t/second")
    for _ in range(2):
        await scratch.copy_out("/t", tmp_path / "t")
    count = await scratch.copy_in(tmp_path / "t", "/back")

    assert {name: stat.S_IMODE((await scratch.stat(f"/back/{name}")).st_mode) for name in modes} == modes
    assert (count.files, count.links) == (2, 1)


async def test_link_or_fifo_that_windows_refuses_removes_nothing(scratch: Volume, tmp_path: Path, monkeypatch) -> None:
    def refuse(*args):
        raise OSError(errno.EINVAL, "A required privilege is not held by the client")

    await scratch.symlink("fifo", "/link")
    await scratch.mknod("/fifo", stat.S_IFIFO | 0o600)
    for name in ("link", "fifo"):
        (tmp_path / name).write_text("mine")
    with monkeypatch.context() as patch:
        patch.setattr(host, "IS_WINDOWS", True)
        patch.setattr(os, "symlink", refuse)
        patch.delattr(os, "mknod", raising=False)
        patch.delattr(os, "mkfifo", raising=False)
        count = await scratch.copy_out("/", tmp_path, on_error=lambda error: None)

    assert (count.failed, [each.read_text() for each in tmp_path.iterdir()]) == (2, ["mine", "mine"])


async def test_one_file_is_copied_to_the_name_given(vol: Volume, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"text")
    await vol.copy_in(tmp_path / "f", "/g")
    await vol.copy_out("/g", tmp_path / "h")

    assert (tmp_path / "h").read_bytes() == b"text"


async def test_copy_applies_filter_and_reports_progress(scratch: Volume, tmp_path: Path) -> None:
    for name in ("a", "b", "c"):
        (tmp_path / name).write_bytes(b"12")
    reported: list[tuple[str, int]] = []
    await scratch.copy_in(
        tmp_path, "/t", choose=lambda path: not path.endswith("b"), progress=lambda *step: reported.append(step)
    )

    assert sorted(await scratch.listdir("/t")) == ["a", "c"]
    assert reported == [("/t", 0), ("/t/a", 2), ("/t/c", 2)]


async def test_copying_directory_onto_file_fails_and_keeps_file(vol: Volume, tmp_path: Path) -> None:
    (tmp_path / "s/d").mkdir(parents=True)
    await vol.mkdir("/t")
    await vol.write_bytes("/t/d", b"mine")
    with pytest.raises(FileExistsError):
        await vol.copy_in(tmp_path / "s", "/t")

    assert await vol.read_bytes("/t/d") == b"mine"


@pytest.mark.linux
async def test_copy_out_does_not_write_through_existing_symlink(scratch: Volume, tmp_path: Path) -> None:
    outside, target = tmp_path / "outside", tmp_path / "target"
    outside.mkdir()
    target.mkdir()
    (outside / "f").write_bytes(b"precious")
    os.symlink(outside, target / "d")
    os.symlink(outside / "f", target / "f")
    await scratch.makedirs("/t/d")
    await scratch.write_bytes("/t/d/new", b"x")
    await scratch.mkdir("/u")
    await scratch.write_bytes("/u/f", b"x")

    with pytest.raises(FileExistsError):
        await scratch.copy_out("/t", target)
    with pytest.raises(OSError) as caught:
        await scratch.copy_out("/u", target)
    assert caught.value.errno == errno.ELOOP
    assert os.listdir(outside) == ["f"]
    assert (outside / "f").read_bytes() == b"precious"


@pytest.mark.linux
async def test_copy_onto_fifo_fails_without_blocking(scratch: Volume, tmp_path: Path) -> None:
    await scratch.write_bytes("/f", b"x")
    os.mkfifo(tmp_path / "f")
    with pytest.raises(OSError) as caught:
        await scratch.copy_out("/f", tmp_path / "f")

    assert (caught.value.errno, caught.value.filename) == (errno.ENXIO, f"{tmp_path}/f")


async def test_copy_errors_have_str_filenames(scratch: Volume, tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as outside:
        await scratch.copy_in(tmp_path / "none", "/t")
    with pytest.raises(FileNotFoundError) as inside:
        await scratch.copy_out("/none", tmp_path / "t")

    assert (outside.value.filename, inside.value.filename) == (str(tmp_path / "none"), "/none")
