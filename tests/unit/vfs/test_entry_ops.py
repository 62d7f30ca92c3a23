"""Listings, tree operations and path errors, beyond what the comparison with `os` shows."""

import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path, PurePosixPath
from typing import Any

import attrs
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.volumes import STACKS, each_mirror
from volgraph import Call, Loc, Translator, Volume, fail, testing
from volgraph.errors import TRIES_MAX
from volgraph.graph import ChildDown, Entries, Fd, LookedUp, host
from volgraph.testing import FaultInjector
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.anyio


async def test_listings_return_str_or_bytes_like_their_argument(vol: Volume) -> None:
    await vol.mkdir(b"/\xff")
    await vol.write_bytes(b"/\xff/\xfe", b"")

    assert await vol.listdir("/") == ["\udcff"]
    assert await vol.listdir(b"/") == [b"\xff"]
    assert await vol.listdir(PurePosixPath("/\udcff")) == ["\udcfe"]
    assert [entry.path async for entry in vol.scandir("/")] == ["/\udcff"]
    assert [entry.path async for entry in vol.scandir(b"/\xff")] == [b"/\xff/\xfe"]
    assert [parent async for parent, _, _ in vol.walk(b"/")] == [b"/", b"/\xff"]


async def test_listing_a_file_raises_enotdir_with_path(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    for listing in (vol.listdir("/f"), anext(vol.scandir("/f")), anext(vol.walk("/f")), vol.rmtree("/f")):
        with pytest.raises(NotADirectoryError) as caught:
            await listing
        assert caught.value.filename == "/f"


async def test_scandir_reports_types_and_stats_without_following_symlinks(vol: Volume) -> None:
    await vol.mkdir("/d")
    await vol.write_bytes("/f", b"12345")
    await vol.symlink("d", "/l")
    entries = {entry.name: entry async for entry in vol.scandir("/")}

    assert {name: (e.is_dir(), e.is_file(), e.is_symlink()) for name, e in entries.items()} == {
        "d": (True, False, False),
        "f": (False, True, False),
        "l": (False, False, True),
    }
    assert entries["f"].stat().st_size == 5
    assert entries["f"].inode() == (await vol.stat("/f")).st_ino
    assert os.fspath(entries["f"]) == "/f"


@pytest.mark.slow
@pytest.mark.parametrize("vol", nightly_except(STACKS, ci=["memory", "posix", "remote"]), indirect=True)
async def test_large_directory_lists_each_entry_once(vol: Volume) -> None:
    names = {f"{number:04}-{'x' * 200}" for number in range(800)}
    await vol.mkdir("/d")
    for name in names:
        await vol.symlink("t", f"/d/{name}")
    listed = await vol.listdir("/d")

    assert len(listed) == len(names)
    assert set(listed) == names


async def test_top_down_walk_skips_pruned_directories(vol: Volume) -> None:
    await vol.makedirs("/a/b")
    await vol.makedirs("/skip/deep")
    await vol.write_bytes("/a/f", b"")
    seen = []
    async for parent, directories, others in vol.walk("/"):
        if "skip" in directories:
            directories.remove("skip")
        seen.append((parent, directories, others))

    assert seen == [("/", ["a"], []), ("/a", ["b"], ["f"]), ("/a/b", [], [])]


async def test_bottom_up_walk_yields_children_first(vol: Volume) -> None:
    await vol.makedirs("/a/b/c")

    assert [parent async for parent, _, _ in vol.walk("/", topdown=False)] == ["/a/b/c", "/a/b", "/a", "/"]


@pytest.mark.parametrize("is_file_now", [False, True])
async def test_walk_skips_vanished_directory(scratch: Volume, is_file_now: bool) -> None:
    await scratch.mkdir("/gone")
    await scratch.mkdir("/stays")
    walk = scratch.walk("/")
    await anext(walk)
    await scratch.rmdir("/gone")
    if is_file_now:
        await scratch.write_bytes("/gone", b"")

    assert [parent async for parent, _, _ in walk] == ["/stays"]
    with pytest.raises(FileNotFoundError):
        await anext(scratch.walk("/none"))


def unlistable(monkeypatch: pytest.MonkeyPatch, failing: str, code: int) -> None:
    scan = Volume._scan

    async def fails(volume: Volume, path: str, **options: bool) -> object:
        if path == failing:
            raise OSError(code, host.strerror(code), path)
        return await scan(volume, path, **options)

    monkeypatch.setattr(Volume, "_scan", fails)


@pytest.mark.parametrize("code", [errno.ENOTCONN, errno.EIO])
async def test_walk_raises_errors_or_passes_them_to_onerror(
    scratch: Volume, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    await scratch.makedirs("/bad/below")
    await scratch.mkdir("/good")
    unlistable(monkeypatch, "/bad", code)
    errors = list[OSError]()

    with pytest.raises(OSError, match=host.strerror(code)):
        _ = [step async for step in scratch.walk("/")]
    assert [parent async for parent, _, _ in scratch.walk("/", False, errors.append)] == ["/good", "/"]
    assert [step async for step in scratch.walk("/none", onerror=errors.append)] == []
    assert [(error.errno, error.filename) for error in errors] == [(code, "/bad"), (errno.ENOENT, "/none")]


async def test_rmtree_reports_a_directory_that_has_vanished(scratch: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have been renamed, and in the root no `rmdir` would notice that."""

    async def move_first(volume: Volume, path: str, *args: Any, **options: bool) -> object:
        if path == "/moved":
            await volume.rename(path, "/elsewhere")
        return await scan(volume, path, *args, **options)

    scan = Volume._scan_whole
    await scratch.mkdir("/moved")
    monkeypatch.setattr(Volume, "_scan_whole", move_first)

    with pytest.raises(FileNotFoundError):
        await scratch.rmtree("/")


async def test_rmtree_removes_tree_without_following_symlinks(vol: Volume) -> None:
    await vol.makedirs("/gone/deep/deeper")
    await vol.write_bytes("/gone/deep/f", b"")
    await vol.mkdir("/kept")
    await vol.write_bytes("/kept/f", b"kept")
    await vol.symlink("../../kept", "/gone/deep/link")
    await vol.rmtree("/gone")

    assert await vol.listdir("/") == ["kept"]
    assert await vol.read_bytes("/kept/f") == b"kept"
    await vol.symlink("kept", "/link")
    with pytest.raises(NotADirectoryError):
        await vol.rmtree("/link")
    await vol.rmtree("/")
    assert await vol.listdir("/") == []


async def test_makedirs_of_existing_directory_sends_only_the_lookups_of_a_stat() -> None:
    sent = []

    class Recorder(Translator):
        async def lookup(self, *args: Any) -> Any:
            sent.append("lookup")
            return await self.child.lookup(*args)

        async def mkdir(self, *args: Any) -> Any:
            sent.append("mkdir")
            return await self.child.mkdir(*args)

    async with volgraph.open(Recorder("recorder", [Memory("m")])) as vol:
        await vol.makedirs("/a/b/c")
        sent.clear()

        await vol.makedirs("/a/b/c", exist_ok=True)

    assert sent == ["lookup"] * 3


async def test_makedirs_accepts_existing_directory_only_with_exist_ok(vol: Volume) -> None:
    await vol.makedirs("/a/b/c")
    await vol.makedirs("/a/b/c", exist_ok=True)

    with pytest.raises(FileExistsError):
        await vol.makedirs("/a/b/c")
    await vol.write_bytes("/f", b"")
    with pytest.raises(FileExistsError):
        await vol.makedirs("/f", exist_ok=True)


async def test_root_is_neither_removed_nor_moved(vol: Volume) -> None:
    refused = ((vol.rmdir("/"), errno.EBUSY), (vol.rename("/", "/x"), errno.EBUSY), (vol.unlink("/"), errno.EISDIR))
    for removal, code in refused:
        with pytest.raises(OSError) as caught:
            await removal
        assert caught.value.errno == code


@pytest.mark.slow
async def test_forty_symlinks_are_followed_and_no_more(vol: Volume) -> None:
    await vol.write_bytes("/link0", b"end")
    for number in range(1, 42):
        await vol.symlink(f"link{number - 1}", f"/link{number}")

    assert await vol.read_bytes("/link40") == b"end"
    with pytest.raises(OSError) as caught:
        await vol.read_bytes("/link41")
    assert caught.value.errno == errno.ELOOP


async def test_absolute_symlink_resolves_from_volume_root(vol: Volume) -> None:
    await vol.makedirs("/a/b")
    await vol.write_bytes("/f", b"top")
    await vol.symlink("/f", "/a/b/link")
    await vol.symlink("/../../..", "/a/b/up")

    assert await vol.read_bytes("/a/b/link") == b"top"
    assert await vol.read_bytes("/a/b/up/f") == b"top"


async def test_embedded_null_byte_is_value_error_as_with_os(scratch: Volume) -> None:
    with pytest.raises(ValueError, match="null byte"):
        await scratch.stat("/a\0b")


async def test_exists_returns_false_for_missing_but_raises_enametoolong(scratch: Volume) -> None:
    await scratch.write_bytes("/f", b"")
    await scratch.symlink("/l", "/l")

    assert await scratch.exists("/f")
    for path in ("/no", "/f/x", "/l"):
        assert not await scratch.exists(path)
    with pytest.raises(OSError) as caught:
        await scratch.exists("/" + "x" * 256)
    assert caught.value.errno == errno.ENAMETOOLONG


def stale_unlinks(times: int) -> FaultInjector:
    """Return a brick whose first `times` unlinks fail with ESTALE."""

    def decide(moment):
        return testing.failing(errno.ESTALE) if moment.fop == "unlink" and unlink_count(top) <= times else testing.OK

    top = FaultInjector("gone", [Memory("m")], decide=decide)
    return top


def unlink_count(injector: FaultInjector) -> int:
    return sum(moment.fop == "unlink" for moment in injector.moments)


@pytest.mark.parametrize("times", [1, TRIES_MAX - 1])
async def test_operation_is_retried_after_estale(anyio_backend: str, times: int) -> None:
    top = stale_unlinks(times)
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"")
        await vol.unlink("/f")

        assert await vol.listdir("/") == []
        assert unlink_count(top) == times + 1


async def test_persistent_estale_is_raised_with_path(anyio_backend: str) -> None:
    top = stale_unlinks(TRIES_MAX)
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"")
        with pytest.raises(OSError) as caught:
            await vol.unlink("/f")

    assert (caught.value.errno, caught.value.filename, caught.value.__notes__) == (errno.ESTALE, "/f", ["from gone"])
    assert unlink_count(top) == TRIES_MAX


@attrs.define(eq=False)
class LookupRecorder(Translator):
    """Records every lookup by name."""

    lookups: list[tuple[bytes, object]] = attrs.field(factory=list, init=False)

    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]:
        if loc.named:
            self.lookups.append((loc.name, call.asked("gfid-req")))
        return self.child.lookup(call, loc)


async def test_every_lookup_carries_fresh_gfid_req(anyio_backend: str) -> None:
    top = LookupRecorder("ears", (Memory("m"),))
    async with volgraph.open(top) as vol:
        await vol.mkdir("/d")
        await vol.exists("/d/e")
    gfids = [gfid for _, gfid in top.lookups]

    assert [name for name, _ in top.lookups] == [b"d", b"d", b"e"]
    assert len(set(gfids)) == 3
    assert all(isinstance(gfid, bytes) and len(gfid) == 16 for gfid in gfids)


async def test_rename_and_link_errors_name_both_paths(vol: Volume) -> None:
    await vol.mkdir("/d")
    await vol.write_bytes(b"/f", b"")
    for old, new, code in (("/f", "/d", errno.EISDIR), ("/f", "/no/f", errno.ENOENT), ("/no", b"/x", errno.ENOENT)):
        with pytest.raises(OSError) as caught:
            await vol.rename(old, new)
        assert (caught.value.errno, caught.value.filename, caught.value.filename2) == (code, old, new)
    with pytest.raises(FileExistsError) as caught:
        await vol.link("/f", "/d")
    assert (caught.value.filename, caught.value.filename2) == ("/f", "/d")


async def test_error_names_path_passed_as_keyword(vol: Volume) -> None:
    with pytest.raises(FileNotFoundError) as caught:
        await vol.mkdir(mode=0o700, path=PurePosixPath("/no/d"))

    assert caught.value.filename == "/no/d"


@attrs.define(eq=False)
class DisconnectsMidListing(Translator):
    """Goes down on the second page of a listing. Of the nodes that share `gone`, only the first does."""

    gone: list[str] = attrs.field(factory=list)

    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        if offset and not self.gone:
            self.gone.append(self.name)
            self.rise(ChildDown(self, "gone"))
        if self.name in self.gone:
            raise fail(errno.ENOTCONN, self.name)
        return self.child.readdirp(call, fd, min(size, 300), offset)


@each_mirror
async def test_listing_restarts_on_another_replica_after_failure(anyio_backend: str, build) -> None:
    gone: list[str] = []
    children = [DisconnectsMidListing(f"goes-{name}", (Memory(name),), gone=gone) for name in "abc"]
    async with volgraph.open(build("mirror", children)) as vol:
        for number in range(20):
            await vol.write_bytes(f"/{number}", b"")
        assert not gone
        names = await vol.listdir("/")

    assert len(gone) == 1
    assert sorted(names) == sorted(map(str, range(20)))


async def test_listing_without_remaining_replica_raises_enotconn_with_path(anyio_backend: str) -> None:
    async with volgraph.open(DisconnectsMidListing("goes", (Memory("m"),))) as vol:
        for number in range(20):
            await vol.write_bytes(f"/{number}", b"")
        with pytest.raises(OSError) as caught:
            await vol.listdir("/")

    assert (caught.value.errno, caught.value.filename) == (errno.ENOTCONN, "/")


@pytest.mark.parametrize("name", [b"a/b", b"", b"../up", b"a\0b"])
async def test_invalid_entry_name_in_listing_raises_eio(
    scratch: Volume, monkeypatch: pytest.MonkeyPatch, name: bytes
) -> None:
    await scratch.write_bytes("/f", b"")
    top = scratch.graph.top
    real: Callable[..., Awaitable[volgraph.graph.Entries]] = top.readdir

    async def corrupted(*args: object) -> volgraph.graph.Entries:
        reply = await real(*args)
        return volgraph.graph.Entries([attrs.evolve(entry, name=name) for entry in reply.entries], reply.end)

    monkeypatch.setattr(top, "readdir", corrupted)
    with pytest.raises(OSError) as caught:
        await scratch.listdir("/")

    assert caught.value.errno == errno.EIO


async def test_error_does_not_expose_brick_path(tmp_path: Path) -> None:
    async with volgraph.open(Posix("brick", directory=str(tmp_path))) as vol:
        with pytest.raises(OSError) as caught:
            await vol.symlink("x" * 4096, "/link")
    assert (caught.value.errno, caught.value.filename, caught.value.filename2) == (errno.ENAMETOOLONG, "/link", None)
    assert str(caught.value).endswith("File name too long: '/link'")


async def test_makedirs_leaves_the_ancestors_usable_by_their_owner(vol: Volume) -> None:
    vol._caller.umask = 0o022
    await vol.makedirs("/a/b/c", 0o500)

    assert [(await vol.stat(path)).st_mode & 0o777 for path in ("/a", "/a/b", "/a/b/c")] == [0o700, 0o700, 0o500]
