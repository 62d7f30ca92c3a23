"""The two linearizability checkers agree on random histories."""

import random

import pytest

from tests.support.kit.events import MIRROR, completed_event
from tests.support.kit.register_search import search
from volgraph.testing.simulation.history import Event, History, registers
from volgraph.testing.simulation.linearizability import zones
from volgraph.testing.simulation.plan import Do, Fault, Go


def random_history(seed: int, honest: bool) -> History:
    """Return a history of two clients on one block of a mirror whose first disk loses power and unsynced data.

    Unless it is `honest`, some reads return an arbitrary earlier value.
    """
    rng = random.Random(seed)
    losses = sorted(rng.uniform(5, 40) for _ in range(rng.randint(1, 2)))
    events: list[Event] = []
    disk: bytes | None = None
    since: list[bytes] = []
    past: list[bytes | None] = [None]
    for number in range(rng.randint(4, 24)):
        now = 2.0 * number
        while losses and losses[0] < now:
            losses.pop(0)
            disk, since = rng.choice([disk, *since]), []
        do = rng.choice((Do.WRITE, Do.READ, Do.READ, Do.SYNC))
        value = since[-1] if since else disk
        if do is Do.WRITE:
            since.append(value := b"%d" % number)
            past.append(value)
        elif do is Do.SYNC:
            disk, since = value, []
        elif not honest and rng.random() < 0.2:
            value = rng.choice(past)
        events.append(
            completed_event(
                do, now, now + rng.choice((1.0, 1.5)), None if do is Do.SYNC else value, client=f"{number % 2}"
            )
        )
    rng = random.Random(seed)
    loss_times = sorted(rng.uniform(5, 40) for _ in range(rng.randint(1, 2)))
    faults = [Fault(when, Go.KILL, "a", keep="subset") for when in loss_times]
    return History(seed, "asyncio", MIRROR, [], faults, events)


@pytest.mark.nightly
def test_linearizability_checkers_agree_on_histories_with_power_loss() -> None:
    """Neither may reject a history because of writes that a power loss can undo."""
    verdicts: list[bool] = []
    parts = 0
    for seed in range(1500):
        for honest in (True, False):
            history = random_history(seed, honest)
            for _, operations in registers(history):
                is_valid = zones(operations) == ""
                assert search(operations) == is_valid
                assert is_valid or not honest, history
                verdicts.append(is_valid)
                parts += 1

    assert parts > 4000  # a third of the blocks have several parts
    assert 150 < verdicts.count(False) < len(verdicts) - 150
