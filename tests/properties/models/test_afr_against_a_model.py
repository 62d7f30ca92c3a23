"""A mirror whose children come and go one at a time answers like a dict of files, and ends with equal copies.

A copy that comes back takes part again before it is healed, and may go and come back many times before that.
"""

from __future__ import annotations

from typing import Any

import anyio
from hypothesis import given, note
from hypothesis import strategies as st

from tests.support.models.files import (
    Step,
    changes,
    play,
    three,
    tree,
    two,
)

NAMES = ("a", "b", "d", "d/a", "d/b", "d/e", "d/e/a")


steps = st.one_of(
    *changes(NAMES),
    st.tuples(st.just("away"), st.integers(0, 3)),
    st.tuples(st.just("back")),
    st.tuples(st.just("heal")),
)


def check(stack: Any, history: list[Step]) -> None:
    note(f"{history}")
    anyio.run(play, stack, history)


@given(st.lists(steps, max_size=25))
def test_two_copies_answer_like_the_model(history: list[Step]) -> None:
    check(two, history)


@given(st.lists(steps, max_size=25))
def test_three_copies_answer_like_the_model(history: list[Step]) -> None:
    check(three, history)


@given(st.lists(steps, max_size=25))
def test_a_binary_tree_of_four_copies_answers_like_the_model(history: list[Step]) -> None:
    check(tree, history)
