"""Each of two disks is used while the other one is away. Whatever was done to names and folders, a heal then makes one
tree of the two, or lists a conflict that a person can decide. No file is lost that its user has left on a disk."""

from __future__ import annotations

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

from tests.support.cluster.bench import Switch
from tests.support.cluster.by_path import Paths
from volgraph.graph import Graph, fail
from volgraph.graph.healing import HealReport
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import simulated
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.reconcile.policy import Policy
from volgraph.translators.cluster.afr.report import MOVED_ELSEWHERE
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

FIRST = "mkdir p; write p/1; write p/2; mkdir q; write q/1; write q/2; mkdir p/r; write p/r/1; write p/r/2"
FOPS_MAX = 20_000
"""A heal that takes more goes in circles."""
CHANGES_OF_NAMES = ("rename", "mkdir", "rmdir", "unlink", "link", "mknod")
Tree = dict[str, bytes | None]


class GoesInCircles(BaseException):
    """No `Exception`, as the healer would only report that."""


class Mirror:
    """Each file gets other bytes than all before, and all are of one size and time."""

    share_of_cuts = 0.3

    def __init__(self, paths: Paths, afr: Afr, switches: list[Switch]) -> None:
        self.paths, self.afr, self.switches = paths, afr, switches
        self.here = 0
        self.left: set[bytes] = set()
        """All contents that stood on a disk when it was put away."""
        self.given_up: set[bytes] = set()
        """Those that a user has seen, and then removed or overwritten."""
        self.touched: set[bytes] = set()
        """Those that a user has moved or linked."""
        self.report = HealReport()
        self.was_changed_by_hand = self.was_resolved = False
        self.numbers = count()

    def on(self, copy: int) -> Tree:
        image = self.switches[copy].child.image()
        return {path[1:]: item.content if item.kind == "file" else None for path, item in image.items() if path[1:]}

    def contents(self, copy: int) -> set[bytes]:
        return {each for each in self.on(copy).values() if each is not None}

    async def do(self, step: str) -> None:
        kind, *paths = step.split()
        if kind == "only":
            await self.turn_to(int(paths[0]))
        elif kind == "look":
            await self._look()
        elif kind in ("kill", "resolve"):
            await self._heal_until(int(paths[0]), Policy(source="b1") if kind == "resolve" else None)
        elif kind == "wait":
            await anyio.sleep(int(paths[0]))
        elif kind == "cut":
            await self._cut_short(int(paths[0]), " ".join(paths[1:]))
        else:
            before, tree = self.contents(self.here), self.on(self.here)
            if kind in ("rename", "link"):
                self.touched |= {tree[path] or b"" for path in tree if f"{path}/".startswith(f"{paths[0]}/")}
            with suppress(OSError):
                await self.change(kind, paths)
            self.given_up |= before - self.contents(self.here)

    async def turn_to(self, copy: int) -> None:
        self.left |= self.contents(self.here)
        self.here = copy
        for on in (False, True):  # a third copy goes with the second one
            for number, switch in enumerate(self.switches):
                if on == (min(number, 1) == copy):
                    switch.turn(on)
        await self.afr.monitor.quiet()
        await anyio.sleep(0.01)

    async def change(self, kind: str, paths: list[str]) -> None:
        if kind == "write":
            await self.paths.write(paths[0], b"%04d" % next(self.numbers))
        elif kind == "edit":  # past the volume, like the next one
            await self._on_disk().write(paths[0], b"%04d" % next(self.numbers))
        elif kind == "move":
            await self._on_disk().rename(*paths)
        else:
            await (self._remove if kind == "rmtree" else getattr(self.paths, kind))(*paths)

    def _on_disk(self) -> Paths:
        self.was_changed_by_hand = True
        return Paths(self.paths.graph, self.switches[self.here].child)

    async def _look(self) -> None:
        """Both disks are back, and a program looks at all that either of them has."""
        await self._all_back()
        for path in sorted({*self.on(0), *self.on(1)}):
            with suppress(OSError):
                await self.paths.find(path)

    async def _heal_until(self, changes: int, policy: Policy | None) -> None:
        """Both disks are back, and a heal loses them after so many changes of names."""
        await self._all_back()
        self.was_resolved = policy is not None
        self._lose_all_after(changes, CHANGES_OF_NAMES)
        with suppress(OSError):
            await self.afr.heal(full=self.was_changed_by_hand, policy=policy)

    async def _cut_short(self, calls: int, step: str) -> None:
        """Both disks are there, and are lost in the middle of a step: nobody knows its outcome."""
        await anyio.sleep(5)  # until no change is under way
        before = self.contents(0)
        self._lose_all_after(calls, (*CHANGES_OF_NAMES, "create", "xattrop"))
        await self.do(step)
        for switch in self.switches:
            switch.turn(False)
            switch.refuse = lambda name, args: None
        self.given_up |= {b""}.union(*(before - self.contents(copy) for copy in range(len(self.switches))))
        self.touched |= self.given_up  # it may stay, too
        await anyio.sleep(5)

    def _lose_all_after(self, calls: int, counted: Collection[str]) -> None:
        done = count()

        def watch(name: str, args: tuple[Any, ...]) -> OSError | None:
            if name not in counted or next(done) < calls:
                return None
            for switch in self.switches:
                switch.turn(False)
            return fail(errno.ENOTCONN)

        for switch in self.switches:
            switch.refuse = watch

    async def _all_back(self) -> None:
        self.left |= self.contents(self.here) - {b""}  # a heal that was killed leaves empty files
        for switch in self.switches:
            switch.turn(True)
        await self.afr.monitor.quiet()

    async def _remove(self, path: str) -> None:
        if not (await self.paths.find(path)).is_dir:
            await self.paths.unlink(path)
            return
        for name in await self.paths.entries(path):
            await self._remove(f"{path}/{name}")
        await self.paths.rmdir(path)

    def steps(self, chance: Random) -> Iterator[str]:
        """Each is chosen when the one before is done, so that most of them fit the tree."""
        if chance.random() < self.share_of_cuts:
            yield f"cut {chance.randrange(2, 7)} {self._some_change(chance)}"
        for copy in chance.choice(("01", "10", "01", "10", "010", "0")):
            yield f"only {copy}"
            for _ in range(chance.randint(2, 9)):
                yield self._some_change(chance)
        yield from chance.choice(((), (), ("look",), (f"kill {chance.randrange(1, 12)}",)))

    def _some_change(self, chance: Random) -> str:
        tree = self.on(self.here)
        file = chance.choice([path for path in sorted(tree) if tree[path] is not None] or ["1"])
        folders = [path for path in sorted(tree) if tree[path] is None]
        folder = chance.choice(folders or ["p"])
        new_file = f"{chance.choice([*folders, ''])}/{chance.choice('123')}".lstrip("/")
        new_folder = f"{chance.choice([*folders, '', ''])}/{chance.choice('pqrs')}".lstrip("/")
        of_files = (f"write {new_file}", f"write {file}", f"unlink {file}", f"link {file} {new_file}")
        moves = (f"rename {file} {new_file}", f"rename {folder} {new_folder}")
        return chance.choice((*of_files, *moves, *moves, f"mkdir {new_folder}", f"rmtree {folder}"))

    async def heal(self, winner: int) -> None:
        """One heal must leave nothing but conflicts, and one decision nothing at all."""
        fops = count()

        def watch(name: str, args: tuple[Any, ...]) -> None:
            if next(fops) > FOPS_MAX:
                raise GoesInCircles

        for switch in self.switches:
            switch.refuse = watch
        await self._all_back()
        report = self.report = await self.afr.heal(full=self.was_changed_by_hand)
        if report.split_brain:
            # One file may have two contents, and the way to one conflict may lead through another one.
            of_names = all(conflict.name for item in report.split_brain for conflict in item.conflicts)
            assert not (of_names and len(report.split_brain) == 1 and await self._hidden_by_other_conflicts())
            report = await self.afr.heal(full=self.was_changed_by_hand, policy=Policy(source=f"b{winner}"))
        assert report.clean, report
        assert all(self.on(copy) == self.on(0) for copy in range(len(self.switches)))
        assert await self.paths.tree() == self.on(0)
        assert (await self.afr.pending()).clean
        assert self.left - self.given_up <= self.contents(0)
        came_back = (self.given_up - self.touched) & self.contents(0)
        assert not came_back or self.report.split_brain or self.was_resolved or self.was_changed_by_hand

    async def _hidden_by_other_conflicts(self) -> set[bytes]:
        """The contents that a disk has, and that are neither read through the volume nor at or below a conflict."""
        there, excused = set[bytes](), set[bytes]()
        for copy in range(len(self.switches)):
            for path, contents in self.on(copy).items():
                if contents:
                    there.add(contents)
                    try:
                        excused.add(await self.paths.read(path))
                    except OSError as error:
                        excused |= {contents} if error.errno == errno.EIO else set()
        return there - excused - self.given_up


class MirrorOfDisks(Mirror):
    """After the step "hand", a person changes the disk itself, until the other one has its turn."""

    by_hand = False
    share_of_cuts = 0.0
    """On a real disk the person's edits would follow a cut at once, and be taken for a part of it."""

    def root(self, copy: int) -> Path:
        return Path(self.switches[copy].child.directory)

    def on(self, copy: int) -> Tree:
        found = {str(path.relative_to(self.root(copy))): path for path in self.root(copy).rglob("[!.]*")}
        found = {name: path for name, path in found.items() if not name.startswith(".glusterfs")}
        return {name: None if path.is_dir() else path.read_bytes() for name, path in found.items()}

    def steps(self, chance: Random) -> Iterator[str]:
        for step in super().steps(chance):
            yield step
            if step.startswith("only") and chance.random() < 0.6:
                yield "hand"

    async def change(self, kind: str, paths: list[str]) -> None:
        places = [self.root(self.here) / path for path in paths]
        if kind == "hand":
            self.by_hand = self.was_changed_by_hand = True
        elif not self.by_hand:
            await super().change(kind, paths)
        elif kind == "write":
            number = next(self.numbers)
            places[0].write_bytes(b"%04d" % number + b"." * number)  # of the same size and time it would not be seen
        else:
            (shutil.rmtree if kind == "rmtree" else getattr(os, kind))(*places)

    async def turn_to(self, copy: int) -> None:
        self.by_hand = False
        await anyio.sleep(5)  # until no change is under way
        await super().turn_to(copy)


async def play(
    history: str | Random, winner: int = 0, told: list[str] | None = None, disks: Path | None = None, copies: int = 2
) -> Mirror:
    names = [f"m{number}" for number in range(copies)]
    bricks = [Memory(name) if disks is None else Posix(name, directory=mkdtemp(dir=disks)) for name in names]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    afr = Afr("mirror", switches, self_heal_daemon=False, quorum_type="none")
    async with Graph(afr, simulated(1)) as graph:
        mirror = (Mirror if disks is None else MirrorOfDisks)(Paths(graph, afr), afr, switches)
        told = [] if told is None else told
        for step in FIRST.split(";"):
            await mirror.do(step)
        for step in history.split(";") if isinstance(history, str) else mirror.steps(history):
            told.append(step)
            await mirror.do(step)
        await mirror.heal(winner)
        return mirror


def after(history: str, disks: Path | None = None) -> Mirror:
    return run(lambda: play(history, disks=disks), 1).value


def files_after(history: str) -> list[str]:
    """Those below `p` and `q` that were there at first are left out, if they are still at their place."""
    first = [step.split()[1] for step in FIRST.split(";")]
    return sorted(path for path, contents in after(history).on(0).items() if contents and path not in first)


def told_after(history: str) -> list[str]:
    return [f"{item.path}: {item.reason}" for item in after(history).report.healed if item.reason]


def test_an_edit_that_keeps_size_and_time_outlives_the_removal_of_its_folder() -> None:
    tree = after("only 0; write q/1; only 1; rmtree q").on(1)

    assert {path: tree[path] for path in tree if path.startswith("q")} == {"q": None, "q/1": b"0006"}


def test_folders_that_were_moved_into_each_other_get_their_places_before_a_conflict_in_them_is_decided() -> None:
    """No path would lead to the conflict, so no person could decide it."""
    report = after("only 0; write q/new; rename q p/q; only 1; write q/new; rename p q/p").report

    assert [conflict.name for item in report.split_brain for conflict in item.conflicts] == [b"new"]
    assert [
        item.reason for item in report.pending if "must be healed first" in item.reason and "moved" in item.reason
    ] == []


def test_of_two_folders_that_were_moved_into_each_other_the_later_move_counts() -> None:
    assert files_after("only 0; rename q p/r/q; only 1; rename p q/p") == ["q/p/1", "q/p/2", "q/p/r/1", "q/p/r/2"]
    assert files_after("only 1; rename p q/p; only 0; rename q p/r/q") == ["p/r/q/1", "p/r/q/2"]


@pytest.mark.parametrize("conflict", ["q/z", "p/z", "z"])
def test_a_conflict_elsewhere_hides_no_file_of_which_the_copies_disagree_about_the_place(conflict: str) -> None:
    mirror = after(f"only 0; rename p/1 p/new; write {conflict}; only 1; write p/new; write p/1; write {conflict}")

    assert mirror.report.split_brain
    assert not [item for item in mirror.report.pending if MOVED_ELSEWHERE in item.reason]


@pytest.mark.parametrize(
    "history", ["only 0; rename q/1 q/3; only 1; write q/3", "only 0; rename q/1 q/2; only 1; write q/2; write q/3"]
)
def test_neither_version_is_read_where_a_file_was_moved_to_the_name_of_another(history: str) -> None:
    """The disks go within a second of the last change, so the marks of an unknown outcome stay on the folder."""
    assert after(history).report.split_brain


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("mover", [0, 1])
@pytest.mark.parametrize("new", ["s", "q/s"])
def test_a_folder_that_was_moved_on_one_disk_and_removed_on_the_other_stays_whole(
    new: str, mover: int, copies: int
) -> None:
    history = f"only {mover}; rename p {new}; only {1 - mover}; rmtree p"
    tree = run(lambda: play(history, copies=copies), 1).value.on(0)

    files = {path for path in tree if tree[path]}
    assert files == {"q/1", "q/2", *(f"{new}/{name}" for name in ("1", "2", "r/1", "r/2"))}


def test_a_file_that_was_removed_from_a_folder_which_the_other_disk_has_moved_stays_away() -> None:
    assert files_after("only 0; rename q s; only 1; unlink q/1") == ["s/2"]


def test_a_new_folder_at_the_name_of_a_moved_one_is_kept_beside() -> None:
    files = files_after("only 0; rename q s; only 1; mkdir s; write s/3")

    assert files == ["s.conflict-b1-2026-01-01/3", "s/1", "s/2"]


@pytest.mark.parametrize("replaced", ["rmtree q; mkdir q; write q/all", "mkdir s; write s/all; rmtree q; rename s q"])
def test_what_was_added_to_a_folder_that_was_replaced_is_kept_beside_and_the_rest_stays_away(replaced: str) -> None:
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
def test_a_folder_that_each_disk_has_replaced_is_not_joined(replaced: str) -> None:
    """As one, the two versions of a table would be read as one with all rows."""
    tree = after(f"only 0; {replaced.format('x')}; only 1; {replaced.format('y')}").on(1)

    assert sorted(path for path in tree if path.startswith("q") and tree[path]) == [
        "q.conflict-b1-2026-01-01/y",
        "q/x",
    ]


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("changes", range(12))
def test_a_folder_that_wins_a_conflict_stays_whole_though_the_heal_is_killed(changes: int, copies: int) -> None:
    history = f"only 0; rmtree p; mkdir p; write p/all; only 1; write p/r/3; resolve {changes}"
    tree = run(lambda: play(history, winner=1, copies=copies), 1).value.on(0)

    assert sorted(path for path in tree if path.startswith("p/") and tree[path]) == [
        f"p/{name}" for name in ("1", "2", "r/1", "r/2", "r/3")
    ]


@pytest.mark.parametrize("mover", [0, 1])
def test_the_same_new_folder_on_both_disks_has_what_was_moved_into_either(mover: int) -> None:
    tree = after(f"only {1 - mover}; mkdir s; write s/3; only {mover}; mkdir s; rename q/1 s/1").on(0)

    assert (tree["s/1"], tree["s/3"], "q/1" in tree) == (b"0002", b"0006", False)


def test_people_are_told_of_folders_that_were_joined_and_of_a_move_that_was_undone() -> None:
    joined = ["/: s: merged with the directory created on b1"]
    assert told_after("only 0; mkdir s; only 1; mkdir s") == joined
    assert told_after("only 0; rename q s; only 1; rename q r") == ["/: r: the move to s on b0 was undone"]
    assert told_after("only 0; rename q s") == []


def test_people_are_told_of_a_file_that_each_disk_has_replaced_with_others() -> None:
    """As pyarrow replaces a part of a table: each time under a new name."""
    told = "1: b0 and b1 each replaced it with new entries; all were kept"
    assert told_after("only 0; unlink q/1; write q/x; only 1; unlink q/1; write q/y") == [f"/q: {told}"]
    assert told_after("only 0; unlink q/1; write q/x; only 1; unlink q/2; write q/y") == []
    assert told_after("only 0; unlink q/1; write q/x; only 1; unlink q/1") == []


def test_a_heal_in_the_background_logs_what_it_has_joined(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = "only 0; mkdir p/r/s; only 1; mkdir p/r/s"
    after(history)
    assert "has healed" not in caplog.text, "a person who has asked for the heal reads its report"
    monkeypatch.setattr(Afr, "heal", lambda afr, full: afr.crawler.heal(None, full))
    after(history)
    assert "mirror has healed /p/r (s: merged with the directory created on b1)" in caplog.messages


@pytest.mark.parametrize(
    "history",
    [
        "only 1; rename p/r/1 p/1; write q/2; only 0; rename q/2 p/1",
        "only 0; rename q s; only 1; rename p/r s",
        "only 0; rename p q/p; rename q/p/r q/q; only 1; rename p/r p/s; only 0; write q/q/2; rmtree q/p",
        # The only good copy of a folder has something in it that the other copy has moved out.
        "only 1; rmtree p/r; rename p q/r; only 0; write p/r/2; rename p s",
        "only 1; rename p/2 2; rmtree p; only 0; rename p/2 p/1; rename p/r/2 2",
        "only 0; rename p/r q/r; rmtree p; write q/r/1; only 1; write p/2; write p/r/1",
        "only 0; rename q p/r/r; rename p/r/1 p/r/r/1; only 1; rename p q/p",
    ],
)
def test_histories_that_contradict_each_other(history: str) -> None:
    after(history)


@pytest.mark.parametrize(
    "history",
    [
        "only 0; hand; rename q p/q; only 1; hand; rename p q/p",
        "only 0; hand; rmtree q; rename p q",
        "only 0; hand; rename p/r s; rmtree p; rename s p; mkdir p/q; write p/3; only 1; rmtree p; mkdir p",
        "cut 2 rename p/2 q/2; only 1; hand; write p/1; rename p/1 q/1",
        "only 0; rename p/1 p/1; rmtree p; only 1; hand; write p/1",
    ],
)
def test_the_same_where_a_person_has_changed_a_disk_itself(history: str, tmp_path: Path) -> None:
    after(history, tmp_path)


@pytest.mark.parametrize(
    ("history", "kept"),
    [
        ("cut 3 write p/3; wait 600; only 0; move p/1 p/2; only 1; edit p/2", ["p/2.conflict-b1-2026-01-01"]),
        ("cut 5 write p/1; wait 600; only 1; edit p/1", ["p/1.conflict-b1-2026-01-01"]),
        ("cut 6 write p/1; wait 600; only 1; edit p/1; wait 600; only 0; edit p/1", ["p/1.conflict-b1-2026-01-01"]),
    ],
)
def test_what_a_person_writes_on_a_disk_after_a_program_was_killed_is_kept(history: str, kept: list[str]) -> None:
    assert files_after(history) == kept


@pytest.mark.parametrize("calls", range(2, 7))
@pytest.mark.parametrize("step", ["rename p/1 p/2", "rename q/1 p/2", "write p/1"])
def test_a_killed_program_alone_leaves_no_version_beside(calls: int, step: str) -> None:
    assert files_after(f"wait 600; cut {calls} {step}; wait 600; only 0; only 1") == []


@pytest.mark.parametrize(
    "history",
    [
        "only 0; unlink p/2; only 1; unlink p/1",
        "only 0; rename p/1 1; only 1; write 1",
        "only 0; rmtree p; write 3; only 1; write p/r/3; write p/1; write 2",
    ],
)
def test_two_copies_that_were_away_together_prove_nothing_for_each_other(history: str) -> None:
    run(lambda: play(history, copies=3), 1)


@pytest.mark.parametrize("seeds", [[*range(40), 591], pytest.param(range(40, 3000), marks=pytest.mark.soak)], ids=len)
def test_random_histories(seeds, tmp_path: Path) -> None:
    for seed in seeds:
        told: list[str] = []
        try:
            run(partial(play, Random(seed), seed % 2, told, None if seed % 5 else tmp_path, 2 + (seed % 5 == 1)), 1)
        except BaseException as error:
            error.add_note(f"seed {seed}: {'; '.join(told)}")
            raise
