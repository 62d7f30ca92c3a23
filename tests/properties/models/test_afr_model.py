"""A mirror whose children go offline one at a time behaves like a dict of files, and its replicas converge.

A returning replica is active before it is healed, and may flap many times in between.
"""

from typing import Any

import anyio
import pytest
from hypothesis import given, note
from hypothesis import strategies as st

from tests.support.models.files import (
    Step,
    changes,
    run_history,
    three,
    tree,
    two,
)

NAMES = ("a", "b", "d", "d/a", "d/b", "d/e", "d/e/a")


steps = st.one_of(
    *changes(NAMES),
    st.tuples(st.just("offline"), st.integers(0, 3)),
    st.tuples(st.just("online")),
    st.tuples(st.just("heal")),
)


def check(stack: Any, history: list[Step]) -> None:
    note(f"{history}")
    anyio.run(run_history, stack, history)


@given(st.lists(steps, max_size=25))
def test_two_replicas_match_model_during_outages(history: list[Step]) -> None:
    check(two, history)


@pytest.mark.nightly
@given(st.lists(steps, max_size=25))
def test_three_replicas_match_model_during_outages(history: list[Step]) -> None:
    check(three, history)


@pytest.mark.nightly
@given(st.lists(steps, max_size=25))
def test_nested_mirrors_match_model_during_outages(history: list[Step]) -> None:
    check(tree, history)
