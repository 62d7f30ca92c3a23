"""What a reader finds before a heal is what it finds afterwards.

Replicas are used apart and together. With all of them back, a reader resolves every path that it can reach, and every
name that might exist next to those. A heal must change none of its results. Two things are allowed: EIO before the
heal, and new conflict copies after it.

A lookup may itself heal an entry, which would make the comparison trivial. So each history is also read while the
replicas are read-only.
"""

import errno
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.path_fops import PathFops
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Graph, fail
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import simulated
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.blame.read import lookup
from volgraph.translators.common.cluster import is_conflict_copy
from volgraph.translators.storage.memory import Memory

SETUP = "mkdir p; write p/1; write p/2; mkdir q; write q/1; mkdir p/r; write p/r/1; write 1"
FILES, DIRECTORIES = "123", "pqr"
READS = {"lookup", "stat", "fstat", "open", "readv", "flush", "opendir", "readdir", "readdirp", "getxattr", "rchecksum"}
LOCKS = {"entrylk", "fentrylk", "inodelk", "finodelk"}


class Failed(Enum):
    ABSENT = errno.ENOENT
    EIO = errno.EIO


type Tree = dict[str, bytes | None]
"""What a replica stores, by path. A directory is None."""
type Result = bytes | frozenset[str] | Failed
"""The contents of a file, the listing of a directory, or an error."""


def read_only(fop: str, args: tuple[Any, ...]) -> OSError | None:
    return None if fop in READS | LOCKS else fail(errno.EROFS)


def random_change(rng: Random, tree: Tree, used: list[str]) -> str:
    """Return a change to `tree`. It often reuses a path of an earlier change, so that changes collide."""
    directories = sorted(path for path in tree if tree[path] is None)

    def new(names: str) -> str:
        again = [path for path in used if path[-1] in names]
        if again and rng.random() < 0.4:
            return rng.choice(again)
        return f"{rng.choice([*directories, '', ''])}/{rng.choice(names)}".lstrip("/")

    file, directory = rng.choice(sorted(tree.keys() - directories) or ["1"]), rng.choice(directories or ["p"])
    moves = f"rename {file} {new(FILES)}", f"rename {directory} {new(DIRECTORIES)}"
    of_files = f"write {new(FILES)}", f"write {file}", f"remove {file}", f"link {file} {new(FILES)}"
    return rng.choice((*moves, *moves, *of_files, f"mkdir {new(DIRECTORIES)}", f"remove {directory}"))


class Mirror:
    def __init__(self, paths: PathFops, afr: Afr, replicas: list[FaultyLink]) -> None:
        self.paths, self.afr, self.replicas = paths, afr, replicas
        self.versions = count()

    def trees(self) -> list[Tree]:
        images = [replica.child.image().items() for replica in self.replicas]
        return [{at[1:]: it.content if it.kind == "file" else None for at, it in each if at[1:]} for each in images]

    async def apply(self, step: str) -> None:
        operation, *args = step.split()
        if operation == "online":
            await anyio.sleep(5)  # until no change is in flight
            for on in (False, True):
                for number, replica in enumerate(self.replicas):
                    if on == (str(number) in args[0]) != replica.reachable:
                        replica.set_reachable(on)
            await anyio.sleep(5)
            return
        with suppress(OSError):
            if operation == "write":
                await self.paths.write(args[0], b"%04d" % next(self.versions))
            else:
                await (self.remove if operation == "remove" else getattr(self.paths, operation))(*args)

    async def remove(self, path: str) -> None:
        if not (await self.paths.find(path)).is_dir:
            await self.paths.unlink(path)
            return
        for name in await self.paths.entries(path):
            await self.remove(f"{path}/{name}")
        await self.paths.rmdir(path)

    def random_steps(self, rng: Random) -> Iterator[str]:
        """Yield a history. Each step is chosen once the previous one is applied, so that most fit the tree."""
        groups = ["0", "1", "01"] if len(self.replicas) == 2 else ["0", "1", "2", "01", "02", "12", "012"]
        one = rng.choice(groups[:-1])
        other = rng.choice([group for group in groups if set(group).isdisjoint(one)])
        phases, used = [one, other], list[str]()
        for _ in range(rng.randrange(2)):
            phases.insert(rng.randint(0, 2), rng.choice(groups))
        for online in phases:
            yield f"online {online}"
            for _ in range(rng.randint(1, 4)):
                step = random_change(rng, self.trees()[int(rng.choice(online))], used)
                used += step.split()[1:]
                yield step

    async def resolve(self, path: str) -> Result:
        try:
            if path and not (await self.paths.find(path)).is_dir:
                return await self.paths.read(path)
            return frozenset(name for name in await self.paths.entries(path) if not is_conflict_copy(name.encode()))
        except OSError as error:
            return Failed(error.errno)

    async def read_everything(self, rng: Random) -> dict[str, Result]:
        """Resolve every possible name in every reachable directory, in random order."""
        results, todo = dict[str, Result](), [""]
        while todo:
            path = todo.pop(rng.randrange(len(todo)))
            results[path] = await self.resolve(path)
            if isinstance(results[path], frozenset):
                todo += [f"{path}/{name}".lstrip("/") for name in FILES + DIRECTORIES]
        return results


def changed_by_heal(before: dict[str, Result], after: dict[str, Result]) -> dict[str, tuple[Result, Result]]:
    """Return the results that differ. A name that gave EIO may enter or leave the listing of its directory."""
    changed = {}
    for path, old in before.items():
        new = after.get(path, Failed.ABSENT)
        if isinstance(old, frozenset) and isinstance(new, frozenset):
            unreadable = {name for name in old ^ new if before[f"{path}/{name}".lstrip("/")] is Failed.EIO}
            old, new = old - unreadable, new - unreadable
        if old not in (new, Failed.EIO):
            changed[path] = old, new
    return changed


async def check(history: str | None, replicas: int, writable: bool, seed: int = 0) -> dict[str, Result]:
    """Play a history, or a random one, and compare the reads before and after a heal. Return those before."""
    rng, links = Random(seed), [FaultyLink(f"b{number}", (Memory(f"m{number}"),)) for number in range(replicas)]
    afr = blame_mirror("mirror", links, self_heal_daemon=False, quorum_type="none")
    async with Graph(afr, simulated(1)) as graph:
        mirror, played = Mirror(PathFops(graph, afr), afr, links), []
        for step in SETUP.split("; "):
            await mirror.apply(step)
        for step in history.split("; ") if history else mirror.random_steps(rng):
            played.append(step)
            await mirror.apply(step)
        await mirror.apply("online 012")
        stored, usual = mirror.trees(), links[0].refuse
        for link in links:
            link.refuse = usual if writable else read_only
        before = await mirror.read_everything(rng)
        assert writable or mirror.trees() == stored
        for link in links:
            link.refuse = usual
        await afr.heal()
        changed = changed_by_heal(before, await mirror.read_everything(rng))
        assert not changed, f"seed {seed}: {'; '.join(played)}"
        return before


@pytest.mark.parametrize("writable", [False, True], ids=["read-only", "writable"])
@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("seeds", [range(4), nightly(range(4, 20)), soak(range(20, 1000))], ids=len)
def test_reads_return_same_results_before_and_after_heal(seeds: Iterable[int], replicas: int, writable: bool) -> None:
    for seed in seeds:
        run(partial(check, None, replicas, writable, seed), 1)


CONTRADICTING = {
    "written in a removed directory": ("online 0; remove q; online 1; write q/1", "q/1", True),
    "removed, and renamed on the other": ("online 0; remove p; online 1; rename p r", "r/1", False),
    "moved and removed": (
        "online 1; rename p/r/1 p/r/2; write p/r/1; online 0; write p/r/2; remove p/r",
        "p/r/2",
        True,
    ),
    "moved to two places": ("online 0; rename p/r q/r; online 1; rename p/r r", "r/1", True),
    "written, and moved to two places": ("online 1; rename 1 p/3; online 0; write 1; rename 1 p/2", "p/3", False),
    "written, and moved over a file": ("online 1; rename 1 p/2; online 0; write 1; rename p/2 3", "p/2", False),
    "removed in an archived directory": ("online 0; rename q r; mkdir q; online 1; remove q/1", "r/1", False),
    "linked, and removed": ("online 0; write p/2; link p/2 2; online 1; rename p/2 p/1; remove p/1", "p/2", False),
}
"""Histories that span directories. Each has a path with a file, and whether that can be read without a heal."""


@pytest.mark.parametrize("writable", [False, True], ids=["read-only", "writable"])
@pytest.mark.parametrize(("history", "path", "needs_no_heal"), CONTRADICTING.values(), ids=CONTRADICTING)
def test_file_that_heal_keeps_is_never_reported_absent(
    history: str, path: str, needs_no_heal: bool, writable: bool
) -> None:
    found = run(partial(check, history, 2, writable), 1).value[path]

    assert isinstance(found, bytes) if writable or needs_no_heal else found is Failed.EIO


def test_directories_moved_into_each_other_stay_listed() -> None:
    found = run(partial(check, "online 0; rename p q/p; online 1; rename q p/r/q", 2, False), 1).value

    assert (found[""], found["p"], found["q"]) == ({"1", "p", "q"}, Failed.EIO, Failed.EIO)


@pytest.mark.parametrize(("writable", "expected"), [(True, Failed.ABSENT), (False, Failed.EIO)])
def test_lookup_over_query_budget_heals_entry_or_fails(
    writable: bool, expected: Failed, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(partial(check, "online 0; remove p", 2, writable), 1).value["p"] is Failed.ABSENT
    monkeypatch.setattr(lookup, "QUERIES_MAX", 6)
    assert run(partial(check, "online 0; remove p", 2, writable), 1).value["p"] is expected


def test_file_written_in_removed_directory_is_readable_before_heal(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    a.mkdir()
    b.mkdir()

    def opened(*disks: Path) -> Any:
        return volgraph.open_sync(disk_mirror(*disks, self_heal_daemon=False))

    with opened(a, b) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/x", b"old")
        vol.write_bytes("/d/y", b"old")
    with opened(a) as vol:
        vol.rmtree("/d")
    with opened(b) as vol:
        write_in_place(vol, "/d/x", b"new work")
        vol.write_bytes("/other", b"")
    with opened(a, b) as vol:
        before = vol.read_bytes("/d/x"), vol.listdir("/d")
        assert vol.heal().clean
        assert before == (vol.read_bytes("/d/x"), vol.listdir("/d")) == (b"new work", ["x"])


async def after_change(history: str, step: str, heals_first: str) -> list[Tree]:
    """Play a history, heal "nothing", the "root" or "everything", apply one more step, and return the healed trees."""
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}"),)) for number in range(2)]
    afr = blame_mirror("mirror", links, self_heal_daemon=False, quorum_type="none")
    async with Graph(afr, simulated(1)) as graph:
        mirror = Mirror(PathFops(graph, afr), afr, links)
        for each in f"{SETUP}; {history}; online 01".split("; "):
            await mirror.apply(each)
        if heals_first == "root":
            await afr.protocol.repairs.settle(ROOT_GFID, b"")
        elif heals_first == "everything":
            await afr.heal()
        await mirror.apply(step)
        assert (await afr.heal()).clean
        return mirror.trees()


@pytest.mark.parametrize("heals_first", ["nothing", "root"])
@pytest.mark.parametrize(
    ("history", "step"),
    [
        *(
            ("online 0; remove p; online 1; write p/3", step)
            for step in ("write p/1", "mkdir p/1", "mkdir p/r", "link 1 p/1", "rename 1 p/1", "remove p")
        ),
        ("online 0; remove p/1; remove p/r; online 1; remove p/2", "remove p"),
    ],
)
def test_unhealed_removed_entry_does_not_block_later_changes(history: str, step: str, heals_first: str) -> None:
    expected = run(partial(after_change, history, step, "everything"), 1).value

    assert run(partial(after_change, history, step, heals_first), 1).value == expected


def test_unreadable_journal_on_stale_replica_does_not_fail_reads() -> None:
    async def read() -> tuple[Result, Result, Result]:
        links = [FaultyLink(f"b{number}", (Memory(f"m{number}"),)) for number in range(2)]
        afr = blame_mirror("mirror", links, self_heal_daemon=False)
        async with Graph(afr, simulated(1)) as graph:
            mirror = Mirror(PathFops(graph, afr), afr, links)
            for step in ("mkdir p", "write p/1", "online 0", "write p/2", "remove p/1", "online 01"):
                await mirror.apply(step)
            links[1].refuse = lambda fop, args: fail(errno.EIO) if fop == "getxattr" else None
            return await mirror.resolve("p"), await mirror.resolve("p/2"), await mirror.resolve("p/1")

    listing, new, removed = run(read, 1).value

    assert isinstance(listing, frozenset)
    assert "2" in listing
    assert new == b"0001"
    assert isinstance(removed, Failed)
