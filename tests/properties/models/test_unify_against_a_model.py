"""A unify whose disks come and go, several at a time, has the names of a dict of files; when all are back, also their
contents, and nothing is left on a disk that the volume does not have.

A disk that is back is used at once, before it has been told what it missed.
"""

from __future__ import annotations

import errno
from typing import Any

import anyio
import pytest
from hypothesis import given, note
from hypothesis import strategies as st

from tests.support.cluster.unify_bench import Bench, Disks, breaches, names_of, unified
from tests.support.models.files import SAME, Model, Step, attempt, changes, expected

NAMES = ("a", "b", "d", "e", "d/a", "d/b", "d/e", "d/e/a", "e/a")
BEGIN: list[Step] = [("write", "a", b"0"), ("write", "b", b"1"), ("mkdir", "d")]
"""The files are on the disks 0 and 1."""

steps = st.one_of(*changes(NAMES), st.tuples(st.just("flip"), st.integers(0, 2)))


def flip(bench: Bench, disk: int) -> None:
    """Take a disk away, or give it back. One always stays."""
    gate = bench.gates[disk]
    if not gate.on or sum(each.on for each in bench.gates) > 1:
        gate.turn(not gate.on)


async def change(bench: Bench, model: Model, step: Step) -> None:
    before = dict(model)
    wanted, answer = expected(model, step), await attempt(bench, step)  # type: ignore[arg-type]
    if answer == errno.ENOTCONN and not all(gate.on for gate in bench.gates):
        assert step[0] == "write", "without its disk only the bytes of a file are away"
        assert step[1] in before, "a new file goes to another disk"
        model.clear()
        model.update(before)
    else:
        assert answer == wanted or {(answer, wanted), (wanted, answer)} & SAME, (step, answer, wanted)


async def play(history: list[Step]) -> None:
    model: Model = {}
    async with unified(disks=Disks.blank(3)) as bench:
        for step in [*BEGIN, *history]:
            if step[0] == "flip":
                flip(bench, step[1])
            else:
                await change(bench, model, step)
            assert await names_of(bench) == sorted(model)
            if all(gate.on for gate in bench.gates):
                assert await bench.tree() == model
        for gate in bench.gates:
            if not gate.on:
                gate.turn(True)
        await bench.settled()
        assert await bench.tree() == model
        assert breaches(bench.disks) == []


@given(st.lists(steps, max_size=25))
def test_a_unify_answers_like_the_model(history: list[Any]) -> None:
    note(f"{history}")
    anyio.run(play, history)


FOUND: dict[str, list[Step]] = {
    "a removed file does not stay behind under another name": [
        *[("flip", 0), ("unlink", "a"), ("flip", 0)],
        ("mkdir", "a"),
    ],
    "a file that was moved is found again after a folder took its old name": [
        *[("flip", 0), ("rename", "a", "d/a"), ("flip", 0)],
        ("mkdir", "a"),
    ],
    "the same while its disk is away": [
        *[("flip", 1), ("mkdir", "d/e"), ("rename", "b", "e"), ("rename", "d/e", "b")],
    ],
    "a folder is moved that one disk still has elsewhere": [
        *[("rename", "a", "b"), ("mkdir", "d/b"), ("flip", 1), ("rename", "d/b", "a"), ("flip", 1)],
        ("rename", "a", "d/e"),
    ],
}


@pytest.mark.parametrize("history", FOUND.values(), ids=FOUND.keys())
def test_histories_found_by_it(history: list[Step]) -> None:
    anyio.run(play, history)
