"""No symlink race lets a brick escape its directory.

Directories and symlinks are swapped by other processes, and before each system call. A canary outside the brick must be
neither changed nor read.
"""

import errno
import itertools
import os
import stat
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import soak, soak_except
from tests.support.storage.bricks import AS_ROOT, MODES, PosixBench, running
from tests.support.storage.canary import (
    CANARY,
    SWAP_BY_EXCHANGE,
    SWAP_BY_RENAMES,
    exchange,
    make_canary,
    snapshot_canary,
    swapping,
)
from tests.support.storage.unprivileged import IN_MEMORY, user_directory
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, NewAttributes, Seams, XattropKind
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix

# --- a swap before any one system call -------------------------------------------------------------------------------


class SwappingDisk(Disk):
    """Calls `swap` before system call number `at`, and again before the next one if `back` is set."""

    def __init__(self) -> None:
        self.swap: Callable[[], None] | None = None
        self.at, self.back, self.calls, self.swapped = 0, False, 0, False
        for name in dir(Disk):
            if not name.startswith("_"):
                setattr(self, name, self._interfered(getattr(self, name)))

    def _interfered(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def interfered(*args: Any, **kwargs: Any) -> Any:
            swap, self.swap = self.swap, None  # not re-entrant
            if swap is not None:
                self.calls += 1
                if self.calls == self.at or (self.back and self.calls == self.at + 1):
                    swap()
                    self.swapped = not self.swapped
            self.swap = swap
            return call(*args, **kwargs)

        return interfered


class FollowsSymlinks(SwappingDisk):
    """The planted bug: `open` follows symlinks."""

    open = staticmethod(lambda path, flags, *args, **kwargs: os.open(path, flags & ~os.O_NOFOLLOW, *args, **kwargs))


@attrs.define
class Tree:
    """A directory `d` with the files `f` and `g`, a directory `s` with one, and beside each a symlink to the canary."""

    bench: PosixBench
    number: int
    gfids: dict[str, Gfid] = attrs.field(factory=dict)

    async def make(self) -> None:
        bench = self.bench
        self.gfids["top"] = top = await bench.dir(b"t%d" % self.number)
        self.gfids["d"] = d = await bench.dir(b"d", top)
        self.gfids["f"] = await bench.file(b"f", b"inside", d)
        self.gfids["g"] = await bench.file(b"g", b"inside", d)
        self.gfids["s"] = s = await bench.dir(b"s", d)
        self.gfids["deep"] = await bench.file(b"f", b"inside", s)
        await bench.dir(b"empty", d)
        await bench.file(b"h", b"inside", top)

    @property
    def place(self) -> Path:
        return self.bench.directory / f"t{self.number}"

    def at(self, name: bytes, parent: str = "d") -> Loc:
        return Loc(parent=self.gfids[parent], name=name)

    def by(self, key: str) -> Loc:
        return Loc(self.gfids[key])

    def fd(self, key: str) -> Fd:
        return Fd(self.gfids[key], os.O_RDWR)


async def opened(tree: Tree, loc: Loc, flags: int = os.O_RDWR) -> list[Any]:
    """Open, write, read, and change what was opened."""
    fd = Fd(loc.gfid, flags)
    brick = tree.bench.brick
    await brick.open(Call(), loc, flags, fd)
    try:
        return await used(tree, fd)
    finally:
        brick.release(fd)


async def created(tree: Tree, loc: Loc, flags: int = 0) -> list[Any]:
    fd = Fd(flags=os.O_RDWR)
    brick = tree.bench.brick
    made = await brick.create(tree.bench.call(), loc, os.O_RDWR | os.O_CREAT | flags, 0o600, 0, fd)
    fd.gfid = made.iatt.gfid
    try:
        return [made, *await used(tree, fd)]
    finally:
        brick.release(fd)


async def used(tree: Tree, fd: Fd) -> list[Any]:
    brick = tree.bench.brick
    read = await brick.readv(Call(), fd, 100, 0)
    await brick.writev(Call(), fd, b"written", 0)
    await brick.fsetattr(Call(), fd, NewAttributes(mode=0o611, mtime_ns=10**9))
    await brick.ftruncate(Call(), fd, 3)
    await brick.fsetxattr(Call(), fd, {"user.new": b"1"})
    return [bytes(read.data), (await brick.fgetxattr(Call(), fd, None)).values]


async def listed(tree: Tree, loc: Loc) -> list[Any]:
    brick, fd = tree.bench.brick, Fd(loc.gfid, os.O_RDONLY, is_dir=True)
    await brick.opendir(Call(), loc, fd)
    try:
        call = tree.bench.call(**{"list-xattr": 1, "glusterfs.content": 100})
        return [(await brick.readdirp(call, fd, 1 << 16, 0)).entries]
    finally:
        brick.release(fd)


ALL = NewAttributes(mode=0o612, mtime_ns=10**9, **({"uid": 12, "gid": 34} if AS_ROOT else {}))
type Action = Callable[[Tree], Awaitable[Any]]

ACTIONS: dict[str, Action] = {
    "lookup": lambda t: t.bench.brick.lookup(t.bench.call(**{"glusterfs.content": 100, "list-xattr": 1}), t.at(b"f")),
    "lookup of a directory": lambda t: t.bench.brick.lookup(t.bench.call(**{"list-xattr": 1}), t.at(b"s")),
    "create": lambda t: created(t, t.at(b"new")),
    "create, exclusively": lambda t: created(t, t.at(b"new"), os.O_EXCL),
    "create over a file": lambda t: created(t, t.at(b"f")),
    "create over a file, emptied": lambda t: created(t, t.at(b"f"), os.O_TRUNC),
    "create deep": lambda t: created(t, t.at(b"new", "s")),
    "open": lambda t: opened(t, t.by("f")),
    "open by name": lambda t: opened(t, t.at(b"f")),
    "open deep": lambda t: opened(t, t.at(b"f", "s")),
    "use unopened": lambda t: used(t, t.fd("f")),
    "list": lambda t: listed(t, t.by("d")),
    "list by name": lambda t: listed(t, t.at(b"s")),
    "list the directory by name": lambda t: listed(t, t.at(b"d", "top")),
    "stat by name": lambda t: t.bench.brick.stat(Call(), t.at(b"f")),
    "access by name": lambda t: t.bench.brick.access(Call(), t.at(b"f"), 4),
    "setattr": lambda t: t.bench.brick.setattr(Call(), t.by("f"), ALL),
    "setattr by name": lambda t: t.bench.brick.setattr(Call(), t.at(b"f"), ALL),
    "setattr of a directory": lambda t: t.bench.brick.setattr(Call(), t.by("d"), ALL),
    "setattr of a directory by name": lambda t: t.bench.brick.setattr(Call(), t.at(b"d", "top"), ALL),
    "truncate": lambda t: t.bench.brick.truncate(Call(), t.by("f"), 1),
    "truncate by name": lambda t: t.bench.brick.truncate(Call(), t.at(b"f"), 1),
    "setxattr": lambda t: t.bench.brick.setxattr(Call(), t.by("d"), {"user.new": b"1"}),
    "setxattr by name": lambda t: t.bench.brick.setxattr(Call(), t.at(b"f"), {"user.new": b"1"}),
    "getxattr by name": lambda t: t.bench.brick.getxattr(Call(), t.at(b"f"), None),
    "xattrop by name": lambda t: t.bench.brick.xattrop(
        Call(), t.at(b"f"), XattropKind.ADD_ARRAY, {"trusted.afr.x": b"\0\0\0\1" * 3}
    ),
    "mkdir": lambda t: t.bench.brick.mkdir(t.bench.call(), t.at(b"new"), 0o755, 0),
    "mknod": lambda t: t.bench.brick.mknod(t.bench.call(), t.at(b"new"), stat.S_IFIFO | 0o600, 0, 0),
    "symlink": lambda t: t.bench.brick.symlink(t.bench.call(), b"anywhere", t.at(b"new"), 0),
    "link": lambda t: t.bench.brick.link(Call(), t.by("f"), t.at(b"new")),
    "link by name": lambda t: t.bench.brick.link(Call(), t.at(b"f"), t.at(b"new", "top")),
    "unlink": lambda t: t.bench.brick.unlink(Call(), t.at(b"f")),
    "rmdir": lambda t: t.bench.brick.rmdir(Call(), t.at(b"empty")),
    "recursive rmdir": lambda t: t.bench.brick.rmdir(Call(), t.at(b"d", "top"), 1),
    "recursive rmdir, deep": lambda t: t.bench.brick.rmdir(Call(), t.at(b"s"), 1),
    "rename": lambda t: t.bench.brick.rename(Call(), t.at(b"f"), t.at(b"new")),
    "rename over a file": lambda t: t.bench.brick.rename(Call(), t.at(b"f"), t.at(b"g")),
    "rename into the directory": lambda t: t.bench.brick.rename(Call(), t.at(b"h", "top"), t.at(b"f")),
    "rename out of the directory": lambda t: t.bench.brick.rename(Call(), t.at(b"f"), t.at(b"new", "top")),
    "rename a directory": lambda t: t.bench.brick.rename(Call(), t.at(b"s"), t.at(b"empty")),
}

SWAPS = {"the directory": "d", "the file": "d/f", "the inner directory": "d/s"}
"""The paths that are swapped with a symlink to their counterpart in the canary."""


async def escapes(directory: Path, mode: str, action: str, disk: SwappingDisk) -> list[str]:
    """Repeat the action with a swap before each of its system calls in turn. Return the escapes."""
    canary = make_canary(directory)
    before = snapshot_canary(canary)
    (directory / "brick").mkdir()
    found: list[str] = []
    numbers = itertools.count()
    async with running(directory / "brick", mode, Seams(blocking=Pool(disk=disk))) as bench:
        for (what, path), back in itertools.product(SWAPS.items(), (False, True)):
            for at in itertools.count(1):
                tree = Tree(bench, next(numbers))
                await tree.make()
                link = bench.directory / f"link-{tree.number}"
                os.symlink(canary / path.removeprefix("d").removeprefix("/"), link)
                result = await _do(tree, ACTIONS[action], disk, at, back, tree.place / path, link)
                context = f"{action}: a swap of {what} before call {at}{', and back' if back else ''}"
                if CANARY.decode() in result:
                    found.append(f"{context} leaked the canary: {result}")
                if snapshot_canary(canary) != before:
                    found.append(f"{context} changed the canary")
                    return found
                if disk.calls < at:
                    break
    return found


async def _do(tree: Tree, action: Action, disk: SwappingDisk, at: int, back: bool, path: Path, link: Path) -> str:
    """Return the action's result or errno, as text."""
    disk.at, disk.back, disk.calls, disk.swapped = at, back, 0, False

    def swap() -> None:
        with suppress(FileNotFoundError):  # the action has removed it
            exchange(path, link)

    disk.swap = swap
    try:
        return repr(await action(tree))
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    finally:
        disk.swap = None


WITH_A_SIDECAR = ["lookup", "create", "list", "setxattr by name", "xattrop by name", "unlink", "rename a directory"]
"""CI runs these with a sidecar, and the other actions with `trusted.*` where that is allowed."""


@pytest.mark.parametrize(
    ("action", "mode"),
    soak_except(
        itertools.product(ACTIONS, MODES),
        ci=[(action, "sidecar" if action in WITH_A_SIDECAR else MODES[0]) for action in ACTIONS],
    ),
)
def test_symlink_swap_before_any_system_call_cannot_escape_brick(action: str, mode: str) -> None:
    with user_directory(IN_MEMORY) as directory:
        assert anyio.run(escapes, directory, mode, action, SwappingDisk()) == []


@pytest.mark.parametrize("action", ["create over a file", "open by name", "list by name"])
def test_swap_check_detects_brick_that_follows_symlinks(action: str) -> None:
    with user_directory(IN_MEMORY) as directory:
        assert anyio.run(escapes, directory, MODES[0], action, FollowsSymlinks())


# --- concurrent swaps by other processes ------------------------------------------------------------------------------


@attrs.define
class Race:
    """A volume over a brick in which other processes swap entries. Results are checked, and errors only counted."""

    volume: volgraph.Volume
    gfids: dict[bytes, Gfid] = attrs.field(factory=dict)
    done: int = 0
    refused: int = 0
    leaks: list[str] = attrs.field(factory=list)

    async def attempt(self, action: Awaitable[Any]) -> None:
        try:
            result = repr(await action)
        except OSError:
            self.refused += 1
            return
        self.done += 1
        if CANARY.decode() in result:
            self.leaks.append(result)

    async def write(self, path: str) -> None:
        """Run every kind of path operation below a directory that is being swapped."""
        vol = self.volume
        await self.attempt(vol.write_bytes(f"{path}/f", b"written"))
        await self.attempt(vol.write_bytes(f"{path}/new", b"written"))
        await self.attempt(vol.read_bytes(f"{path}/g"))
        await self.attempt(vol.listdir(path))
        await self.attempt(vol.chmod(f"{path}/f", 0o640))
        await self.attempt(vol.utime(f"{path}/g", (5, 5)))
        await self.attempt(vol.setxattr(f"{path}/f", "user.new", b"1"))
        await self.attempt(vol.truncate(f"{path}/f", 2))
        await self.attempt(vol.mkdir(f"{path}/made"))
        await self.attempt(vol.rmdir(f"{path}/made"))
        await self.attempt(vol.rename(f"{path}/new", f"{path}/newer"))
        await self.attempt(vol.unlink(f"{path}/newer"))

    async def write_by_gfid(self, call: Call, path: bytes) -> None:
        """Run fops relative to the directory's original gfid while its entries are being swapped."""
        top, parent = self.volume.graph.top, self.gfids[path]
        for name in (b"f", b"g"):
            loc, fd = Loc(parent=parent, name=name), Fd(flags=os.O_RDWR)
            making = call.with_xdata({"gfid-req": self.volume.graph.seams.new_gfid()})
            await self.attempt(_awaited(top.create, making, loc, os.O_RDWR, 0o600, 0, fd))
            await self.attempt(_awaited(top.writev, call, fd, b"by gfid", 0))
            top.release(fd)
            await self.attempt(_awaited(top.setattr, call, loc, NewAttributes(mtime_ns=5)))
            await self.attempt(_awaited(top.truncate, call, loc, 1))
            fd = Fd(flags=os.O_RDONLY, is_dir=True)
            await self.attempt(_awaited(top.opendir, call, Loc(parent=ROOT_GFID, name=path), fd))
            await self.attempt(_awaited(top.readdirp, call, fd, 1 << 16, 0))
            top.release(fd)

    async def swap_by_fops(self, one: str, other: str) -> None:
        """Swap two entries through the volume."""
        for old, new in ((one, "away"), (other, one), (one, other), ("away", one)):
            await self.attempt(self.volume.rename(old, new))


async def _awaited(fop: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    return await fop(*args)


async def race(directory: Path, attempts: int) -> tuple[Race, list[str]]:
    canary = make_canary(directory)
    before = snapshot_canary(canary)
    brick = directory / "brick"
    brick.mkdir()
    directories = ("d1", "d2", "d3", "d4", "d5")
    async with volgraph.open(Posix("brick", directory=str(brick))) as vol:
        run = Race(vol)
        for name in directories:
            await vol.mkdir(name)
            for file in ("f", "g"):
                await vol.write_bytes(f"{name}/{file}", b"inside")
            run.gfids[name.encode()] = (await vol._paths.find(name)).found.gfid
            os.symlink(canary, brick / f"{name}.link")
            os.symlink(canary / "f", brick / name / "f.link")
        # Directories and files are swapped in separate places. Otherwise the swapper would change the canary itself.
        one, two, files, more = (brick / name for name in ("d1", "d2", "d4", "d5"))
        with (
            swapping(SWAP_BY_EXCHANGE, one, brick / "d1.link", files / "f", files / "f.link") as exchanged,
            swapping(SWAP_BY_RENAMES, two, brick / "d2.link", more / "g", more / "f.link") as renamed,
        ):
            while not run.leaks and run.done + run.refused < attempts:
                for name in directories:
                    await run.write(name)
                    await run.write_by_gfid(vol._caller.call, name.encode())
                await run.swap_by_fops("d3", "d3.link")
    violations = run.leaks if snapshot_canary(canary) == before else [*run.leaks, "the canary has changed"]
    assert min(*exchanged, *renamed) > 100
    return run, violations


@pytest.mark.skipif(sys.platform != "linux", reason="needs renameat2")
@pytest.mark.parametrize(("attempts", "backend"), [(2000, "asyncio"), soak(30_000, "asyncio"), soak(30_000, "trio")])
def test_concurrent_symlink_swaps_cannot_escape_brick(
    attempts: int, backend: str, tmp_path: Path, record_property: Any
) -> None:
    run, violations = anyio.run(race, tmp_path, attempts, backend=backend)

    record_property("path races", f"{backend}: {run.done} fops done, {run.refused} refused")
    assert violations == []
    assert run.done > 100
    assert run.refused > 10
