"""A test bench for unify: fops by path, memory bricks that fail on demand, and a placement check."""

import errno
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, ClassVar

import anyio
import anyio.lowlevel
import attrs

from tests.support.cluster import pool_admin
from tests.support.cluster.path_fops import PathFops
from volgraph.graph import (
    ROOT_GFID,
    EntryLockCommand,
    Event,
    Gfid,
    Graph,
    ParentUp,
    Seams,
    Translator,
    fail,
)
from volgraph.translators import Posix
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory, MemoryStore


@attrs.define(eq=False)
class FaultPlan:
    """Which fop fails, counted over all bricks of a bench, and how.

    refuse: the brick does nothing and returns EIO. lose: it executes the fop, but the reply is lost (ENOTCONN).
    down: the brick goes down before the fop. die: the client dies before the fop, so that no brick gets a later one.
    """

    at: int | None = None
    fate: str = ""
    seen: list[tuple[str, str]] = attrs.field(factory=list)
    armed: bool = True
    dead: bool = False
    shared: bool = False
    """Whether the bricks are remote, so that other clients may change them."""

    def is_due(self, node: str, fop: str) -> bool:
        if not self.armed:
            return False
        self.seen.append((node, fop))
        return self.at is not None and len(self.seen) == self.at + 1


@attrs.define(eq=False)
class FaultyBrick(Translator):
    """Forwards fops to a memory brick, and injects the fault of its plan.

    Unlike `FaultInjector`, it crashes the brick itself, keeps the client's locks when a reply is lost, and can delay
    fops at random.
    """

    plan: FaultPlan = attrs.field(factory=FaultPlan, kw_only=True)
    reachable: bool = True
    jitter: Random | None = None
    """Delays each fop by a random number of loop iterations, to vary the order of tasks."""

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if self.jitter is not None:
            return self._relay_delayed(self.jitter.randrange(4), fop, *args, **kwargs)
        return self._relay_now(fop, *args, **kwargs)

    async def _relay_delayed(self, turns: int, fop: Any, *args: Any, **kwargs: Any) -> Any:
        for _ in range(turns):
            await anyio.lowlevel.checkpoint()
        return await self._relay_now(fop, *args, **kwargs)

    def _relay_now(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if not self.reachable or self.plan.dead:
            raise fail(errno.ENOTCONN, self.name)
        if self.plan.is_due(self.name, fop.__name__):
            self._inject(fop, *args, **kwargs)
        return super().relay(fop, *args, **kwargs)

    def _inject(self, fop: Any, *args: Any, **kwargs: Any) -> None:
        if self.plan.fate == "refuse":
            if any(arg is EntryLockCommand.UNLOCK for arg in args):  # an unlock takes effect even if it fails
                super().relay(fop, *args, **kwargs)
            raise fail(errno.EIO, self.name)
        if self.plan.fate == "lose":
            with suppress(OSError):
                super().relay(fop, *args, **kwargs)
        elif self.plan.fate == "down":
            self.go_down()
        elif self.plan.fate == "die":
            self.plan.dead = True
        raise fail(errno.ENOTCONN, self.name)

    def go_down(self) -> None:
        """Crash the brick, which loses its locks. The parents are notified immediately."""
        self.reachable = False
        self.child.crash()

    def come_up(self) -> None:
        self.reachable = True
        self.child.restart()

    def set_reachable(self, reachable: bool) -> None:
        if reachable:
            self.come_up()
        else:
            self.go_down()


@attrs.define(eq=False)
class RemoteFaultyBrick(FaultyBrick):
    """Declares the brick remote, as a connection to a server does."""

    remote: ClassVar[bool] = True


@attrs.define(eq=False)
class Disks:
    """The stores of the namespace and of every child. They outlive a graph."""

    namespace: MemoryStore
    children: list[MemoryStore]

    @classmethod
    def blank(cls, count: int) -> Disks:
        return cls(MemoryStore(), [MemoryStore() for _ in range(count)])


@attrs.define(eq=False)
class Bench(PathFops):
    top: Unify
    namespace: FaultyBrick
    children: list[FaultyBrick]
    disks: Disks
    plan: FaultPlan
    gfid: Gfid = ROOT_GFID
    """A gfid that a test stores for later steps."""

    async def refresh_members(self) -> None:
        """Run the refresh that the unify starts when a member comes up."""
        await self.top._refresh_members()

    def holders(self, path: str) -> list[int]:
        """Return the children that have an entry at `path`."""
        return [number for number, store in enumerate(self.disks.children) if f"/{path}" in store.image()]


async def replace_disk(disks: Disks, number: int) -> None:
    """Replace a child's disk with a blank one, and accept it."""
    disks.children[number] = MemoryStore()
    async with unified(disks=disks, self_heal="off") as bench:
        await pool_admin.accept(bench.top, f"c{number}")


@asynccontextmanager
async def unified(
    count: int = 2,
    disks: Disks | None = None,
    plan: FaultPlan | None = None,
    offline: Sequence[int] = (),
    **options: Any,
) -> AsyncIterator[Bench]:
    """Yield a bench with a unify over `count` children, c0, c1, ..., and the namespace `names`."""
    disks, plan = disks or Disks.blank(count), plan or FaultPlan()
    brick_type = RemoteFaultyBrick if plan.shared else FaultyBrick
    namespace = brick_type("names", (Memory("m-names", store=disks.namespace),), plan=plan)
    children = [
        brick_type(f"c{number}", (Memory(f"m{number}", store=store),), plan=plan)
        for number, store in enumerate(disks.children)
    ]
    top = Unify("one", children, namespace=namespace, **{"scheduler": "rr", **options})
    async with Graph(top) as graph:
        top._scheduler.turn = 0
        for number in offline:
            children[number].go_down()
        yield Bench(graph, top, namespace, children, disks, plan)


def placement_violations(disks: Disks) -> list[str]:
    """Return the violations of unify-placement.

    A file is in the namespace and on one child, a directory is everywhere, and types and gfids agree.
    """
    found: list[str] = []
    names = disks.namespace.image()
    names.pop("/.volgraph-journal", None)  # belongs to a running or killed client
    children = [store.image() for store in disks.children]
    ids = [
        next((value for key, value in store.root.xattrs.items() if key.startswith("trusted.volgraph.disk.")), None)
        for store in disks.children
    ]
    for path, entry in names.items():
        copies = [(number, image[path]) for number, image in enumerate(children) if path in image]
        wanted = len(children) if entry.kind == "directory" else 1
        if len(copies) != wanted:
            found.append(f"{path}: a {entry.kind} on children {[number for number, _ in copies]}")
        for number, copy in copies:
            if (copy.kind, copy.gfid) != (entry.kind, entry.gfid):
                found.append(f"{path}: child {number} has a {copy.kind} {copy.gfid}, the namespace {entry.gfid}")
            if entry.kind == "directory" and path != "/" and (copy.mode, copy.uid) != (entry.mode, entry.uid):
                found.append(f"{path}: child {number} has another mode or owner")
        if entry.kind == "file" and entry.content:
            found.append(f"{path}: the namespace entry is not empty")
        xattrs = dict(entry.xattrs)
        label = next((xattrs.pop(key) for key in entry.xattrs if key.endswith(".label")), None)
        if xattrs or (label is not None and entry.kind == "directory"):
            found.append(f"{path}: leftover intent or misplaced xattr: {sorted(entry.xattrs)}")
        if label is not None and [label[1:17]] != [ids[number] for number, _ in copies]:
            found.append(f"{path}: the label names another child")
    for number, image in enumerate(children):
        found += [f"{path}: on child {number}, but not in the namespace" for path in image if path not in names]
    return found


async def error_of(attempt: Awaitable[object]) -> int | None:
    """Return the errno of a call, or None if it succeeds."""
    try:
        await attempt
    except OSError as error:
        return error.errno
    return None


class MultiClientRoot(Translator):
    """A root that joins several volumes in one graph."""

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp):
            super().notify(event)


@asynccontextmanager
async def clients(count: int, seed: int, disks: Disks, seams: Seams | None = None) -> AsyncIterator[list[Bench]]:
    """Yield one bench per client of the same bricks. Every fop has a random delay."""
    jitter, plan = Random(seed), FaultPlan()
    namespace = FaultyBrick("names", (Memory("m-names", store=disks.namespace),), plan=plan)
    children = [
        FaultyBrick(f"c{at}", (Memory(f"m{at}", store=store),), plan=plan) for at, store in enumerate(disks.children)
    ]
    tops = [Unify("one", children, namespace=namespace) for _ in range(count)]
    async with Graph(MultiClientRoot("fork", tops), seams or Seams()) as graph:
        for child in (namespace, *children):
            child.jitter = jitter
        yield [Bench(graph, top, namespace, children, disks, plan) for top in tops]


async def all_paths(bench: Bench, path: str = "") -> list[str]:
    """Return all paths below a directory, sorted."""
    found = []
    for name, iatt in (await bench.entries(path)).items():
        entry_path = f"{path}/{name}" if path else name
        found += [entry_path, *(await all_paths(bench, entry_path) if iatt is not None and iatt.is_dir else ())]
    return sorted(found)


def pool(directory: Path, checks: float = 0) -> Unify:
    for name in "abn":
        (directory / name).mkdir(parents=True, exist_ok=True)
    options: dict[str, Any] = {"io_mode": "inline", "health_check_interval": checks}
    a, b, n = (Posix(name, directory=str(directory / name), **options) for name in "abn")
    return Unify("pool", [a, b], namespace=n)


async def populate_disks(disks: Disks) -> None:
    async with unified(disks=disks) as bench:
        await bench.mkdir("d")
        await bench.mkdir("empty")
        for path in ("on0", "on1", "d/on0", "d/on1"):
            await bench.write(path, path.encode())


POPULATED_TREE: dict[str, object] = {
    "d": None,
    "empty": None,
    "on0": b"on0",
    "on1": b"on1",
    "d/on0": b"d/on0",
    "d/on1": b"d/on1",
}


def tree_except(*without: str, **changed: object) -> dict[str, object]:
    return {path: what for path, what in (POPULATED_TREE | changed).items() if path not in without}
