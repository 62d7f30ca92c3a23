"""Series of moves on the real mirror, which are interrupted at any request and followed by a power loss."""

import random

import pytest

from tests.support.cases import nightly, soak
from tests.support.simulation.schedules import run_schedule
from volgraph.testing.simulation.history import violations

SETUP = "abc: create d/y, create y, sync d/y, sync y, sync d, sync /"
REQUESTS = ("intent", "intent", "rename", "fsyncdir", "clear")


def draw_series(rng, files):
    """Return some moves, mostly between the same two directories. `files` becomes the paths that they lead to."""
    moves, pair = [], None
    for _ in range(rng.randint(2, 3)):
        if pair is None or rng.random() < 0.3:
            pair = rng.sample(["d/", "e/", ""], 2)
        old = rng.choice([path for path in sorted(files) if path[:-1] == pair[0]] or sorted(files))
        new = (pair[0] if old[:-1] == pair[1] else pair[1]) + rng.choice("xy")
        files.remove(old)
        files.add(new)
        moves.append(f"rename {old} {new}")
    return moves


def draw_schedule(seed):
    """Only moves change the volume, so no power loss may undo an acknowledged call."""
    rng, files, lines = random.Random(seed), {"d/x", "d/y", "y"}, [SETUP]
    for client in "01":
        reached = rng.choice(["abc", "abc", "ab", "bc"])
        request = f"{rng.choice(REQUESTS)}#{rng.randint(1, 3)}"
        kinds = "<>*" if request.startswith(("intent", "clear")) else "<>"
        traps = [f"{name}{rng.choice(kinds)}{request}" for name in rng.sample(reached, rng.choice((1, len(reached))))]
        lines.append(f"{client} {reached}: {', '.join(draw_series(rng, files) + traps)}")
        if rng.random() < 0.7:
            lines.append(f"power {rng.choice(['abc', 'abc', 'ab', 'c'])} {rng.choice(['xattrs', 'entries'])}")
        first, directory = rng.choice(["ab", "bc", "ac"]), rng.choice("de/")
        lines.append(f"{first}: list {directory}, {first}{rng.choice('<>')}stamp#{rng.randint(1, 3)}")
        lines.append(f"{rng.choice(['ab', 'bc', 'ac', 'abc'])}: list d, list e, list /")
    return "; ".join(lines)


@pytest.mark.parametrize("seed", [0, 1, *map(nightly, range(2, 20)), *map(soak, range(20, 500))])
def test_interrupted_series_loses_no_acknowledged_move(seed):
    schedule = draw_schedule(seed)
    assert not violations(run_schedule(schedule, seed)), schedule
