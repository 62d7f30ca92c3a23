"""Unify keeps the entries of a dict of files while several disks go offline and return.

Once all are back, the contents match as well, and no disk has leftovers. A returning disk is used immediately, before
its backlog is replayed.
"""

import errno
from typing import Any

import anyio
import pytest
from hypothesis import given, note
from hypothesis import strategies as st

from tests.support.cluster.unify_bench import Bench, Disks, all_paths, placement_violations, unified
from tests.support.models.files import EQUIVALENT_ERRNOS, Model, Step, attempt, changes, expected

NAMES = ("a", "b", "d", "e", "d/a", "d/b", "d/e", "d/e/a", "e/a")
SETUP: list[Step] = [("write", "a", b"0"), ("write", "b", b"1"), ("mkdir", "d")]
"""The files are on the disks 0 and 1."""

steps = st.one_of(*changes(NAMES), st.tuples(st.just("flip"), st.integers(0, 2)))


def flip(bench: Bench, disk: int) -> None:
    """Toggle a disk between online and offline. One always stays online."""
    gate = bench.children[disk]
    if not gate.reachable or sum(each.reachable for each in bench.children) > 1:
        gate.set_reachable(not gate.reachable)


async def change(bench: Bench, model: Model, step: Step) -> None:
    before = dict(model)
    wanted, result = expected(model, step), await attempt(bench, step)  # type: ignore[arg-type]
    if result == errno.ENOTCONN and not all(gate.reachable for gate in bench.children):
        assert step[0] == "write", "only data operations may need an offline disk"
        assert step[1] in before, "a new file goes to another disk"
        model.clear()
        model.update(before)
    else:
        assert result == wanted or {(result, wanted), (wanted, result)} & EQUIVALENT_ERRNOS, (step, result, wanted)


async def play(history: list[Step]) -> None:
    model: Model = {}
    async with unified(disks=Disks.blank(3)) as bench:
        for step in [*SETUP, *history]:
            if step[0] == "flip":
                flip(bench, step[1])
            else:
                await change(bench, model, step)
            assert await all_paths(bench) == sorted(model)
            if all(gate.reachable for gate in bench.children):
                assert await bench.tree() == model
        for gate in bench.children:
            if not gate.reachable:
                gate.come_up()
        await bench.refresh_members()
        assert await bench.tree() == model
        assert placement_violations(bench.disks) == []


@pytest.mark.nightly
@given(st.lists(steps, max_size=25))
def test_unify_matches_model_during_outages(history: list[Any]) -> None:
    note(f"{history}")
    anyio.run(play, history)


REGRESSIONS: dict[str, list[Step]] = {
    "a removed file does not stay behind under another name": [
        *[("flip", 0), ("unlink", "a"), ("flip", 0)],
        ("mkdir", "a"),
    ],
    "a file that was moved is found again after a directory took its old name": [
        *[("flip", 0), ("rename", "a", "d/a"), ("flip", 0)],
        ("mkdir", "a"),
    ],
    "a directory takes the old name of a file on an offline disk": [
        *[("flip", 1), ("mkdir", "d/e"), ("rename", "b", "e"), ("rename", "d/e", "b")],
    ],
    "a directory is moved that one disk still has elsewhere": [
        *[("rename", "a", "b"), ("mkdir", "d/b"), ("flip", 1), ("rename", "d/b", "a"), ("flip", 1)],
        ("rename", "a", "d/e"),
    ],
}


@pytest.mark.parametrize("history", REGRESSIONS.values(), ids=REGRESSIONS.keys())
def test_unify_matches_model_in_regression_histories(history: list[Step]) -> None:
    anyio.run(play, history)
