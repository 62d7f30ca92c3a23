"""Variants of a test that take turns in `make test`."""

from collections.abc import Iterable, Sequence
from typing import Any

import pytest


def by_turns(cases: Iterable[Any], variants: Sequence[Any]) -> list[Any]:
    """Parameters for every case with every variant. `make test` tries the first case with the first variant, the next
    case with the next variant, and so on; `make soak` tries the others."""
    return [
        pytest.param(case, variant, marks=[] if place == number % len(variants) else [pytest.mark.soak])
        for number, case in enumerate(cases)
        for place, variant in enumerate(variants)
    ]


def one_in(number: int, cases: Iterable[Any]) -> list[Any]:
    """Parameters for every case. `make test` tries each case whose place is a multiple of `number`, and `make soak` the
    others."""
    return [pytest.param(case, marks=[pytest.mark.soak] if at % number else []) for at, case in enumerate(cases)]
