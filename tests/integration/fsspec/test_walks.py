"""`find`, `glob`, `du` and `walk` on servers: their round trips, their window, and trees that change meanwhile."""

import asyncio
import errno
import inspect
import sys
from contextlib import closing
from functools import partial, wraps
from itertools import product
from random import Random

import anyio
import fsspec
import pytest
from fsspec.asyn import AsyncFileSystem

from benchmarks.simulation import simulate
from tests.support.protocol.counted_mirror import counted_mirror
from volgraph import Translator, VolumeSync
from volgraph.fsspec.filesystem import file_system_over
from volgraph.graph import fail
from volgraph.vfs.dirs import ENTRIES_IN_FLIGHT
from volgraph.vfs.portal import OtherLoop

MEMORY = "volume brick\n  type storage/memory\nend-volume\n"


class Hooks(Translator):
    """Counts open directories, and awaits `before_opendir[inode]` once."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.open_fds, self.open_max, self.before_opendir = set(), 0, {}

    async def opendir(self, call, loc, fd):
        self.open_fds.add(fd)
        self.open_max = max(self.open_max, len(self.open_fds))
        if hook := self.before_opendir.pop(loc.gfid.ino, None):
            await hook()
        return await self.child.opendir(call, loc, fd)

    def release(self, fd):
        self.open_fds.discard(fd)
        self.child.release(fd)


class Bench:
    """A file system, and another client of its servers."""

    def __init__(self, mirror, fs, other):
        self.measure, self.fs, self.other = mirror.measure, fs, other
        self.hooks = fs.volume.graph.top

    async def create(self, *paths):
        for path in paths:
            await self.other.makedirs(path.rpartition("/")[0], exist_ok=True)
            await self.other.write_bytes(path, b"abc")
        return sorted(paths)

    async def before_listing(self, path, hook):
        self.hooks.before_opendir[(await self.other.stat(path)).st_ino] = hook

    async def fail_listing(self, path, code):
        async def refuse():
            raise fail(code)

        await self.before_listing(path, refuse)

    async def walk(self, path, **options):
        return [step async for step in self.fs._walk(path, **options)]


def simulated(test):
    """Run an async test in virtual time. Its first argument is a `Bench`."""

    async def main(**arguments):
        async with counted_mirror() as mirror:
            volume = await mirror.connect(lambda below: Hooks("hooks", [below]))
            with file_system_over(VolumeSync(volume, OtherLoop(asyncio.get_running_loop())), "/walks") as fs:
                await test(Bench(mirror, fs, await mirror.connect()), **arguments)

    @wraps(test)
    def run(**arguments):
        simulate(main(**arguments))

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


# --- costs ------------------------------------------------------------------------------------------------------------


@simulated
async def test_round_trips_follow_the_depth_of_a_tree(bench):
    """A listing takes three round trips: opendir, readdirp, and the confirmation of its attributes."""
    fs = bench.fs
    for top, width in (("/narrow", 3), ("/wide", 30)):
        paths = await bench.create(*(f"{top}/{number}/below/f" for number in range(width)))
        for search, expected, for_top in (
            (fs._find(top), paths, 1),
            (fs._glob(f"{top}/*/*/f"), paths, 3),
            (fs._du(top), 3 * width, 1),
        ):
            found, round_trips, messages = await bench.measure(search)
            assert (found, round_trips) == (expected, for_top + 3 * 3)
            assert messages.total() <= 16 * (2 * width + 1)


@simulated
async def test_walk_lists_each_directory_without_waiting_for_a_lookup(bench):
    await bench.create(*(f"/t/{number}/f" for number in range(4)))
    steps, round_trips, _ = await bench.measure(bench.walk("/t"))
    assert (len(steps), round_trips) == (5, 1 + 5 * 3)


@simulated
async def test_move_of_several_files_checks_them_concurrently(bench):
    paths = await bench.create(*(f"/t/{number}" for number in range(16)))
    await bench.other.symlink("/to/link", "/t/link")
    await bench.create("/to/link")

    async def refused():
        with pytest.raises(OSError, match="symlink to the file"):
            await bench.fs._mv([*paths, "/t/link"], "/to/")

    _, round_trips, _ = await bench.measure(refused())
    assert round_trips < len(paths)
    assert await bench.other.listdir("/to") == ["link"]


@simulated
async def test_concurrent_listings_share_one_window(bench):
    paths = await bench.create(*(f"/t/{one}/{two}/f" for one in range(8) for two in range(8)))
    assert await bench.fs._find("/t") == paths
    assert (bench.hooks.open_max, bench.hooks.open_fds) == (ENTRIES_IN_FLIGHT, set())


@pytest.mark.parametrize(("pattern", "listed"), [("/t/*/day=7/*.csv", 5), ("/t/[0]/day=?/**", 12), ("/t/**/7", 23)])
def test_glob_lists_no_directory_that_cannot_match(pattern, listed):
    with closing(fsspec.filesystem("volgraph", spec=MEMORY)) as fs:
        fs.pipe({f"/t/{year}/day={day}/part.csv": b"" for year in range(2) for day in range(10)})
        with fs.volume.profile() as profile:
            fs.glob(pattern)
    fops = profile.snapshot()["brick"]
    assert (fops["readdir"].calls, fops["readdirp"].calls) == (listed, 0)


@pytest.mark.parametrize("maxdepth", [None, 1, 2])
def test_glob_finds_what_an_unpruned_one_does(maxdepth):
    parts = ("*", "**", "a", "a*", "[!a]", "?", "[[]1]", "")
    patterns = ["/" + "/".join(each) for count in (1, 2, 3) for each in product(parts, repeat=count)]
    with closing(fsspec.filesystem("volgraph", spec=MEMORY)) as fs:
        fs.pipe(dict.fromkeys(("/a/a/a", "/a/b/a/f", "/ab/[1]/a", "/[1]/a/b", "/b/a"), b""))
        fs.symlink("/a", "/b/b")
        for pattern in Random(maxdepth or 0).sample(patterns, 80):
            unpruned = fs.volume._wait(AsyncFileSystem._glob, fs, pattern, maxdepth, detail=True)
            assert fs.glob(pattern, maxdepth) == list(unpruned), pattern


def test_depth_is_not_limited_by_recursion():
    path, limit = "/d" * 200, sys.getrecursionlimit()
    with closing(fsspec.filesystem("volgraph", spec=MEMORY)) as fs:
        fs.pipe(f"{path}/f", b"")
        sys.setrecursionlimit(len(inspect.stack(0)) + 100)
        try:
            found, steps = fs.find("/"), list(fs.walk("/", topdown=False))
        finally:
            sys.setrecursionlimit(limit)
    assert (found, len(steps), steps[0]) == ([f"{path}/f"], 201, (path, [], ["f"]))


# --- results ----------------------------------------------------------------------------------------------------------


@simulated
async def test_find_honors_its_options_and_enters_no_symlink_below_its_top(bench):
    fs = bench.fs
    await bench.create("/t/f", "/t/a/g", "/t/a/b/h")
    await bench.other.symlink("a", "/t/link")
    await bench.other.symlink("/t", "/t/a/b/loop")

    assert await fs._find("/t") == ["/t/a/b/h", "/t/a/b/loop", "/t/a/g", "/t/f", "/t/link"]
    assert await fs._find("/t/link") == ["/t/link/b/h", "/t/link/b/loop", "/t/link/g"]
    assert await fs._find("/t", maxdepth=2) == ["/t/a/g", "/t/f", "/t/link"]
    assert await fs._find("/t", maxdepth=1, withdirs=True) == ["/t", "/t/a", "/t/f", "/t/link"]
    assert await fs._find("/t/f", detail=True) == {"/t/f": await fs._info("/t/f")}
    assert await fs._du("/t/a", total=False, maxdepth=1) == {"/t/a/g": 3}
    assert await fs._du("/t/f") == 3


async def remove(other):
    await other.rmtree("/t/b")


async def move_away(other):
    await other.rename("/t/b", "/old")


async def replace_and_empty(other):
    await move_away(other)
    await other.rename("/new", "/t/b")
    await other.unlink("/old/f")


async def remove_and_replace(other):
    await remove(other)
    await other.rename("/new", "/t/b")


async def replace_by_file(other):
    await move_away(other)
    await other.write_bytes("/t/b", b"")


async def replace_by_symlink(other):
    await move_away(other)
    await other.symlink("/new", "/t/b")


async def move_parent(other):
    await other.rename("/t", "/old")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (remove, []),
        (move_away, []),
        (move_parent, []),
        (replace_and_empty, ["/t/b/g"]),
        (remove_and_replace, ["/t/b/g"]),
        (replace_by_symlink, ["/t/b/g"]),
        (replace_by_file, ["/t/b"]),
    ],
)
@simulated
async def test_find_lists_what_is_at_a_path_after_its_parent_was_listed(bench, change, expected):
    await bench.create("/t/b/f", "/new/g")
    list_directory = bench.fs._list_directory

    async def change_first(path, *how):
        if path == "/t/b":
            await change(bench.other)
        return await list_directory(path, *how)

    bench.fs._list_directory = change_first
    assert await bench.fs._find("/t") == expected


@simulated
async def test_walk_sees_the_changes_of_its_caller(bench):
    await bench.create("/t/a/f", "/t/b/f", "/t/c/f", "/t/pruned/f")
    steps = []
    async for path, dirs, files in bench.fs._walk("/t"):
        steps.append((path, sorted(files)))
        if path == "/t":
            await bench.create("/t/added/f")
            dirs[:] = ["c", "b", "added", "a"]
        elif path == "/t/c":
            await bench.other.rename("/t/b/f", "/t/a/moved")
    assert steps == [("/t", []), ("/t/c", ["f"]), ("/t/b", []), ("/t/added", ["f"]), ("/t/a", ["f", "moved"])]


# --- errors -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("code", "on_error"), [(errno.EIO, "omit"), (errno.ENOTCONN, "omit"), (errno.EACCES, "raise")])
@simulated
async def test_error_of_one_listing_fails_the_search(bench, code, on_error):
    await bench.create("/t/a/f", "/t/b/f", "/t/c/f")
    for search in (partial(bench.fs._find, "/t"), partial(bench.fs._glob, "/t/*/f"), partial(bench.fs._du, "/t")):
        await bench.fail_listing("/t/b", code)
        with pytest.raises(OSError, match="'/t/b'") as caught:
            await search(on_error=on_error)
        assert (caught.value.errno, bench.hooks.open_fds) == (code, set())


@simulated
async def test_forbidden_directory_is_skipped(bench):
    await bench.create("/t/a/f", "/t/b/f")
    await bench.fail_listing("/t/a", errno.EACCES)
    assert await bench.fs._find("/t") == ["/t/b/f"]


@simulated
async def test_callback_gets_errors_in_the_order_of_a_walk(bench):
    await bench.create("/t/a/below/f", "/t/b/below/f", "/t/c/below/f")
    first, second, third = (await bench.walk("/t"))[0][1]
    failing, errors = [f"/t/{first}/below", f"/t/{second}"], []
    for path in failing:
        await bench.fail_listing(path, errno.EIO)
    assert await bench.fs._find("/t", on_error=errors.append) == [f"/t/{third}/below/f"]
    assert [error.filename for error in errors] == failing


@simulated
async def test_cancelled_find_leaves_no_directory_open(bench):
    await bench.create("/t/a/f", "/t/b/f")
    with anyio.CancelScope() as scope:

        async def cancel():
            scope.cancel()

        await bench.before_listing("/t/b", cancel)
        await bench.fs._find("/t")
    await anyio.sleep(1)
    assert (scope.cancelled_caught, bench.hooks.open_fds) == (True, set())


@simulated
async def test_du_fails_for_a_file_without_attributes(bench):
    """A listing shows its size as 0."""
    await bench.create("/t/f")
    hooks = bench.hooks

    async def readdirp(*args):
        reply = await hooks.child.readdirp(*args)
        for entry in reply.entries:
            entry.iatt = None
        return reply

    async def lookup(call, loc):
        if loc.name == b"f":
            raise fail(errno.EIO)
        return await hooks.child.lookup(call, loc)

    hooks.readdirp, hooks.lookup = readdirp, lookup
    hooks._resolver = lambda: None
    assert await bench.fs._find("/t") == ["/t/f"]
    with pytest.raises(OSError, match="Input/output error"):
        await bench.fs._du("/t")
