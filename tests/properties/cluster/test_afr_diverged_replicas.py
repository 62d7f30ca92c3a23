"""Each of two replicas is changed while the other is offline.

A heal must merge the trees, or report a conflict that the operator can resolve. No file left on either is lost.
"""

import errno
import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import mkdtemp
from typing import Any

import anyio
import pytest

from tests.support.cases import nightly, soak
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.path_fops import PathFops
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, fail
from volgraph.graph.healing import HealReport
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import simulated
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.report import MOVED_ELSEWHERE
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

SETUP = "mkdir p; write p/1; write p/2; mkdir q; write q/1; write q/2; mkdir p/r; write p/r/1; write p/r/2"
FOPS_MAX = 20_000
"""A heal that needs more fops is assumed to be looping."""
ENTRY_FOPS = ("rename", "mkdir", "rmdir", "unlink", "link", "mknod")
type Tree = dict[str, bytes | None]


class HealLoop(BaseException):
    """Not an `Exception`, which the healer would catch and report."""


class Mirror:
    """Runs a history. Every write has unique contents, but the same size and mtime."""

    cut_probability = 0.3

    def __init__(self, paths: PathFops, afr: Afr, links: list[FaultyLink]) -> None:
        self.paths, self.afr, self.links = paths, afr, links
        self.current = 0
        self.left: set[bytes] = set()
        """All contents that a replica held when it went offline."""
        self.discarded: set[bytes] = set()
        """Contents that a user saw and then removed or overwrote."""
        self.touched: set[bytes] = set()
        """Contents that a user moved or linked."""
        self.report = HealReport()
        self.changed_out_of_band = self.was_resolved = False
        self.numbers = count()

    def on(self, copy: int) -> Tree:
        image = self.links[copy].child.image()
        return {path[1:]: item.content if item.kind == "file" else None for path, item in image.items() if path[1:]}

    def contents(self, copy: int) -> set[bytes]:
        return {each for each in self.on(copy).values() if each is not None}

    async def do(self, step: str) -> None:
        kind, *paths = step.split()
        if kind == "only":
            await self.switch_to(int(paths[0]))
        elif kind == "look":
            await self._look_up_all()
        elif kind in ("kill", "resolve"):
            await self._heal_until(int(paths[0]), Policy(source="b1") if kind == "resolve" else None)
        elif kind == "wait":
            await anyio.sleep(int(paths[0]))
        elif kind == "cut":
            await self._interrupt(int(paths[0]), " ".join(paths[1:]))
        else:
            before, tree = self.contents(self.current), self.on(self.current)
            if kind in ("rename", "link"):
                self.touched |= {tree[path] or b"" for path in tree if f"{path}/".startswith(f"{paths[0]}/")}
            with suppress(OSError):
                await self.change(kind, paths)
            self.discarded |= before - self.contents(self.current)

    async def switch_to(self, copy: int) -> None:
        self.left |= self.contents(self.current)
        self.current = copy
        for on in (False, True):  # a third replica follows the second
            for number, link in enumerate(self.links):
                if on == (min(number, 1) == copy):
                    link.set_reachable(on)
        await self.afr.monitor.quiet()
        await anyio.sleep(0.01)

    async def change(self, kind: str, paths: list[str]) -> None:
        if kind == "write":
            await self.paths.write(paths[0], b"%04d" % next(self.numbers))
        elif kind == "edit":  # out of band, like "move"
            await self._on_disk().write(paths[0], b"%04d" % next(self.numbers))
        elif kind == "move":
            await self._on_disk().rename(*paths)
        else:
            await (self._remove if kind == "rmtree" else getattr(self.paths, kind))(*paths)

    def _on_disk(self) -> PathFops:
        self.changed_out_of_band = True
        return PathFops(self.paths.graph, self.links[self.current].child)

    async def _look_up_all(self) -> None:
        """Bring all replicas online, and look up every path that either has."""
        await self._bring_all_online()
        for path in sorted({*self.on(0), *self.on(1)}):
            with suppress(OSError):
                await self.paths.find(path)

    async def _heal_until(self, changes: int, policy: Policy | None) -> None:
        """Bring all replicas online, and disconnect them after the heal has made `changes` entry changes."""
        await self._bring_all_online()
        self.was_resolved = policy is not None
        self._lose_all_after(changes, ENTRY_FOPS)
        with suppress(OSError):
            await self.afr.heal(full=self.changed_out_of_band, policy=policy)

    async def _interrupt(self, calls: int, step: str) -> None:
        """Disconnect all replicas during a step, so that its outcome is unknown."""
        await anyio.sleep(5)  # until no change is in flight
        before = self.contents(0)
        self._lose_all_after(calls, (*ENTRY_FOPS, "create", "xattrop"))
        await self.do(step)
        for link in self.links:
            link.go_down()
            link.refuse = lambda name, args: None
        self.discarded |= {b""}.union(*(before - self.contents(copy) for copy in range(len(self.links))))
        self.touched |= self.discarded  # these may also survive
        await anyio.sleep(5)

    def _lose_all_after(self, calls: int, counted: Collection[str]) -> None:
        done = count()

        def watch(name: str, args: tuple[Any, ...]) -> OSError | None:
            if name not in counted or next(done) < calls:
                return None
            for link in self.links:
                link.go_down()
            return fail(errno.ENOTCONN)

        for link in self.links:
            link.refuse = watch

    async def _bring_all_online(self) -> None:
        self.left |= self.contents(self.current) - {b""}  # a heal that was killed leaves empty files
        for link in self.links:
            link.come_up()
        await self.afr.monitor.quiet()

    async def _remove(self, path: str) -> None:
        if not (await self.paths.find(path)).is_dir:
            await self.paths.unlink(path)
            return
        for name in await self.paths.entries(path):
            await self._remove(f"{path}/{name}")
        await self.paths.rmdir(path)

    def steps(self, rng: Random) -> Iterator[str]:
        """Yield random steps. Each is chosen after the previous one has run, so that most fit the tree."""
        if rng.random() < self.cut_probability:
            yield f"cut {rng.randrange(2, 7)} {self._random_change(rng)}"
        for copy in rng.choice(("01", "10", "01", "10", "010", "0")):
            yield f"only {copy}"
            for _ in range(rng.randint(2, 9)):
                yield self._random_change(rng)
        yield from rng.choice(((), (), ("look",), (f"kill {rng.randrange(1, 12)}",)))

    def _random_change(self, rng: Random) -> str:
        tree = self.on(self.current)
        file = rng.choice([path for path in sorted(tree) if tree[path] is not None] or ["1"])
        directories = [path for path in sorted(tree) if tree[path] is None]
        directory = rng.choice(directories or ["p"])
        new_file = f"{rng.choice([*directories, ''])}/{rng.choice('123')}".lstrip("/")
        new_directory = f"{rng.choice([*directories, '', ''])}/{rng.choice('pqrs')}".lstrip("/")
        of_files = (f"write {new_file}", f"write {file}", f"unlink {file}", f"link {file} {new_file}")
        moves = (f"rename {file} {new_file}", f"rename {directory} {new_directory}")
        return rng.choice((*of_files, *moves, *moves, f"mkdir {new_directory}", f"rmtree {directory}"))

    async def heal(self, winner: int) -> None:
        """Assert that one heal leaves only conflicts, and that one resolution leaves nothing."""
        fops = count()

        def watch(name: str, args: tuple[Any, ...]) -> None:
            if next(fops) > FOPS_MAX:
                raise HealLoop

        for link in self.links:
            link.refuse = watch
        await self._bring_all_online()
        report = self.report = await self.afr.heal(full=self.changed_out_of_band)
        if report.split_brain:
            # One file may have two versions, and the path to one conflict may cross another.
            only_entry_conflicts = all(conflict.name for item in report.split_brain for conflict in item.conflicts)
            assert not (
                only_entry_conflicts and len(report.split_brain) == 1 and await self._hidden_by_other_conflicts()
            )
            report = await self.afr.heal(full=self.changed_out_of_band, policy=Policy(source=f"b{winner}"))
        assert report.clean, report
        assert all(self.on(copy) == self.on(0) for copy in range(len(self.links)))
        assert await self.paths.tree() == self.on(0)
        assert (await self.afr.pending()).clean
        assert self.left - self.discarded <= self.contents(0)
        resurrected = (self.discarded - self.touched) & self.contents(0)
        assert not resurrected or self.report.split_brain or self.was_resolved or self.changed_out_of_band

    async def _hidden_by_other_conflicts(self) -> set[bytes]:
        """The contents that a disk has, and that are neither read through the volume nor at or below a conflict."""
        stored, excused = set[bytes](), set[bytes]()
        for copy in range(len(self.links)):
            for path, contents in self.on(copy).items():
                if contents:
                    stored.add(contents)
                    try:
                        excused.add(await self.paths.read(path))
                    except OSError as error:
                        excused |= {contents} if error.errno == errno.EIO else set()
        return stored - excused - self.discarded


class MirrorOfDisks(Mirror):
    """After the step "direct", changes are made out of band until the next switch of replicas."""

    out_of_band = False
    cut_probability = 0.0
    """On a real disk, out-of-band edits would immediately follow a cut and be mistaken for part of it."""

    def root(self, copy: int) -> Path:
        return Path(self.links[copy].child.directory)

    def on(self, copy: int) -> Tree:
        found = {str(path.relative_to(self.root(copy))): path for path in self.root(copy).rglob("[!.]*")}
        found = {name: path for name, path in found.items() if not name.startswith(".glusterfs")}
        return {name: None if path.is_dir() else path.read_bytes() for name, path in found.items()}

    def steps(self, rng: Random) -> Iterator[str]:
        for step in super().steps(rng):
            yield step
            if step.startswith("only") and rng.random() < 0.6:
                yield "direct"

    async def change(self, kind: str, paths: list[str]) -> None:
        places = [self.root(self.current) / path for path in paths]
        if kind == "direct":
            self.out_of_band = self.changed_out_of_band = True
        elif not self.out_of_band:
            await super().change(kind, paths)
        elif kind == "write":
            number = next(self.numbers)
            places[0].write_bytes(b"%04d" % number + b"." * number)  # the size must change for it to be detected
        else:
            (shutil.rmtree if kind == "rmtree" else getattr(os, kind))(*places)

    async def switch_to(self, copy: int) -> None:
        self.out_of_band = False
        await anyio.sleep(5)  # until no change is in flight
        await super().switch_to(copy)


async def play(
    history: str | Random, winner: int = 0, played: list[str] | None = None, disks: Path | None = None, copies: int = 2
) -> Mirror:
    names = [f"m{number}" for number in range(copies)]
    bricks = [Memory(name) if disks is None else Posix(name, directory=mkdtemp(dir=disks)) for name in names]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    afr = blame_mirror("mirror", links, self_heal_daemon=False, quorum_type="none")
    async with Graph(afr, simulated(1)) as graph:
        mirror = (Mirror if disks is None else MirrorOfDisks)(PathFops(graph, afr), afr, links)
        played = [] if played is None else played
        for step in SETUP.split(";"):
            await mirror.do(step)
        for step in history.split(";") if isinstance(history, str) else mirror.steps(history):
            played.append(step)
            await mirror.do(step)
        await mirror.heal(winner)
        return mirror


def after(history: str, disks: Path | None = None) -> Mirror:
    return run(lambda: play(history, disks=disks), 1).value


def files_after(history: str) -> list[str]:
    """Return the paths of the files after the heal, except those of the initial tree."""
    first = [step.split()[1] for step in SETUP.split(";")]
    return sorted(path for path, contents in after(history).on(0).items() if contents and path not in first)


def heal_reasons(history: str) -> list[str]:
    return [f"{item.path}: {item.reason}" for item in after(history).report.healed if item.reason]


def test_edit_with_same_size_and_mtime_survives_directory_removal() -> None:
    tree = after("only 0; write q/1; only 1; rmtree q").on(1)

    assert {path: tree[path] for path in tree if path.startswith("q")} == {"q": None, "q/1": b"0006"}


def test_cyclic_directory_moves_are_settled_before_conflicts_inside_them() -> None:
    """Otherwise no path would lead to the conflict, and the operator could not resolve it."""
    report = after("only 0; write q/new; rename q p/q; only 1; write q/new; rename p q/p").report

    assert [conflict.name for item in report.split_brain for conflict in item.conflicts] == [b"new"]
    assert [
        item.reason for item in report.pending if "must be healed first" in item.reason and "moved" in item.reason
    ] == []


def test_later_of_two_cyclic_directory_moves_wins() -> None:
    assert files_after("only 0; rename q p/r/q; only 1; rename p q/p") == ["q/p/1", "q/p/2", "q/p/r/1", "q/p/r/2"]
    assert files_after("only 1; rename p q/p; only 0; rename q p/r/q") == ["p/r/q/1", "p/r/q/2"]


@pytest.mark.parametrize("conflict", ["q/z", "p/z", "z"])
def test_unrelated_conflict_does_not_hide_moved_file(conflict: str) -> None:
    mirror = after(f"only 0; rename p/1 p/new; write {conflict}; only 1; write p/new; write p/1; write {conflict}")

    assert mirror.report.split_brain
    assert not [item for item in mirror.report.pending if MOVED_ELSEWHERE in item.reason]


@pytest.mark.parametrize(
    "history", ["only 0; rename q/1 q/3; only 1; write q/3", "only 0; rename q/1 q/2; only 1; write q/2; write q/3"]
)
def test_rename_onto_independently_written_path_is_split_brain(history: str) -> None:
    """The disks go offline within a second of the last change, so the directory keeps its dirty flags."""
    assert after(history).report.split_brain


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("mover", [0, 1])
@pytest.mark.parametrize("new", ["s", "q/s"])
def test_moved_directory_survives_removal_on_other_replica(new: str, mover: int, copies: int) -> None:
    history = f"only {mover}; rename p {new}; only {1 - mover}; rmtree p"
    tree = run(lambda: play(history, copies=copies), 1).value.on(0)

    files = {path for path in tree if tree[path]}
    assert files == {"q/1", "q/2", *(f"{new}/{name}" for name in ("1", "2", "r/1", "r/2"))}


def test_file_removed_from_moved_directory_stays_removed() -> None:
    assert files_after("only 0; rename q s; only 1; unlink q/1") == ["s/2"]


def test_new_directory_at_move_destination_becomes_conflict_copy() -> None:
    files = files_after("only 0; rename q s; only 1; mkdir s; write s/3")

    assert files == ["s.conflict-b1-2026-01-01/3", "s/1", "s/2"]


@pytest.mark.parametrize("replaced", ["rmtree q; mkdir q; write q/all", "mkdir s; write s/all; rmtree q; rename s q"])
def test_conflict_copy_of_replaced_directory_holds_only_additions(replaced: str) -> None:
    mirror = after(f"only 0; {replaced}; only 1; write q/3")
    tree = mirror.on(1)

    assert [conflict.name for item in mirror.report.split_brain for conflict in item.conflicts] == [b"q"]
    assert sorted(path for path in tree if path.startswith("q") and tree[path]) == [
        "q.conflict-b1-2026-01-01/3",
        "q/all",
    ]


@pytest.mark.parametrize(
    "replaced",
    [
        "unlink q/1; unlink q/2; rmdir q; mkdir q; write q/{0}",
        "mkdir new; write new/{0}; rename q old; rename new q; unlink old/1; unlink old/2; rmdir old",
    ],
)
def test_directory_replaced_on_both_replicas_is_not_merged(replaced: str) -> None:
    """Merged, two versions of a dataset would read as one table with the rows of both."""
    tree = after(f"only 0; {replaced.format('x')}; only 1; {replaced.format('y')}").on(1)

    assert sorted(path for path in tree if path.startswith("q") and tree[path]) == [
        "q.conflict-b1-2026-01-01/y",
        "q/x",
    ]


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("changes", range(12))
def test_winning_directory_stays_complete_when_resolution_is_killed(changes: int, copies: int) -> None:
    history = f"only 0; rmtree p; mkdir p; write p/all; only 1; write p/r/3; resolve {changes}"
    tree = run(lambda: play(history, winner=1, copies=copies), 1).value.on(0)

    assert sorted(path for path in tree if path.startswith("p/") and tree[path]) == [
        f"p/{name}" for name in ("1", "2", "r/1", "r/2", "r/3")
    ]


@pytest.mark.parametrize("mover", [0, 1])
def test_merged_new_directory_keeps_entries_from_both_replicas(mover: int) -> None:
    tree = after(f"only {1 - mover}; mkdir s; write s/3; only {mover}; mkdir s; rename q/1 s/1").on(0)

    assert (tree["s/1"], tree["s/3"], "q/1" in tree) == (b"0002", b"0006", False)


def test_heal_reports_merged_directories_and_undone_moves() -> None:
    joined = ["/: s: merged with the directory created on b1"]
    assert heal_reasons("only 0; mkdir s; only 1; mkdir s") == joined
    assert heal_reasons("only 0; rename q s; only 1; rename q r") == ["/: r: the move to s on b0 was undone"]
    assert heal_reasons("only 0; rename q s") == []


def test_heal_reports_file_replaced_differently_on_each_replica() -> None:
    """pyarrow replaces a part of a dataset this way, under a new name each time."""
    reason = "1: b0 and b1 each replaced it with new entries; all were kept"
    assert heal_reasons("only 0; unlink q/1; write q/x; only 1; unlink q/1; write q/y") == [f"/q: {reason}"]
    merged = ["/q: merged changes that were made separately on b0, b1"]
    assert heal_reasons("only 0; unlink q/1; write q/x; only 1; unlink q/2; write q/y") == merged
    assert heal_reasons("only 0; unlink q/1; write q/x; only 1; unlink q/1") == merged


def test_background_heal_logs_merged_directories(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = "only 0; mkdir p/r/s; only 1; mkdir p/r/s"
    after(history)
    assert "has healed" not in caplog.text, "a requested heal returns a report instead"
    monkeypatch.setattr(Afr, "heal", lambda afr, full: afr.healer.heal(None, full))
    after(history)
    assert "mirror has healed /p/r (s: merged with the directory created on b1)" in caplog.messages


@pytest.mark.parametrize(
    "history",
    [
        "only 1; rename p/r/1 p/1; write q/2; only 0; rename q/2 p/1",
        "only 0; rename q s; only 1; rename p/r s",
        "only 0; rename p q/p; rename q/p/r q/q; only 1; rename p/r p/s; only 0; write q/q/2; rmtree q/p",
        # The only good copy of a directory holds an entry that the other replica has moved out.
        "only 1; rmtree p/r; rename p q/r; only 0; write p/r/2; rename p s",
        "only 1; rename p/2 2; rmtree p; only 0; rename p/2 p/1; rename p/r/2 2",
        "only 0; rename p/r q/r; rmtree p; write q/r/1; only 1; write p/2; write p/r/1",
        "only 0; rename q p/r/r; rename p/r/1 p/r/r/1; only 1; rename p q/p",
    ],
)
def test_contradictory_histories_heal_without_data_loss(history: str) -> None:
    after(history)


@pytest.mark.parametrize(
    "history",
    [
        "only 0; direct; rename q p/q; only 1; direct; rename p q/p",
        "only 0; direct; rmtree q; rename p q",
        "only 0; direct; rename p/r s; rmtree p; rename s p; mkdir p/q; write p/3; only 1; rmtree p; mkdir p",
        "cut 2 rename p/2 q/2; only 1; direct; write p/1; rename p/1 q/1",
        "only 0; rename p/1 p/1; rmtree p; only 1; direct; write p/1",
    ],
)
def test_contradictory_out_of_band_histories_heal_without_data_loss(history: str, tmp_path: Path) -> None:
    after(history, tmp_path)


@pytest.mark.parametrize(
    ("history", "kept"),
    [
        ("cut 3 write p/3; wait 600; only 0; move p/1 p/2; only 1; edit p/2", ["p/2.conflict-b1-2026-01-01"]),
        ("cut 5 write p/1; wait 600; only 1; edit p/1", ["p/1.conflict-b1-2026-01-01"]),
        ("cut 6 write p/1; wait 600; only 1; edit p/1; wait 600; only 0; edit p/1", ["p/1.conflict-b1-2026-01-01"]),
    ],
)
def test_out_of_band_edit_after_client_crash_becomes_conflict_copy(history: str, kept: list[str]) -> None:
    assert files_after(history) == kept


@pytest.mark.parametrize("calls", range(2, 7))
@pytest.mark.parametrize("step", ["rename p/1 p/2", "rename q/1 p/2", "write p/1"])
def test_client_crash_alone_creates_no_conflict_copy(calls: int, step: str) -> None:
    assert files_after(f"wait 600; cut {calls} {step}; wait 600; only 0; only 1") == []


@pytest.mark.parametrize(
    "history",
    [
        "only 0; unlink p/2; only 1; unlink p/1",
        "only 0; rename p/1 1; only 1; write 1",
        "only 0; rmtree p; write 3; only 1; write p/r/3; write p/1; write 2",
    ],
)
def test_replicas_offline_together_do_not_vouch_for_each_other(history: str) -> None:
    run(lambda: play(history, copies=3), 1)


@pytest.mark.parametrize("seeds", [[*range(6), 591], nightly(range(6, 40)), soak(range(40, 3000))], ids=len)
def test_random_diverged_histories_heal_without_data_loss(seeds, tmp_path: Path) -> None:
    for seed in seeds:
        played: list[str] = []
        try:
            run(partial(play, Random(seed), seed % 2, played, None if seed % 5 else tmp_path, 2 + (seed % 5 == 1)), 1)
        except BaseException as error:
            error.add_note(f"seed {seed}: {'; '.join(played)}")
            raise
