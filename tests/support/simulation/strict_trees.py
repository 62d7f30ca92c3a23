"""Simulations of a strict mirror whose replicas are behind site servers, while sites and leaves fail in turn."""

import random
from collections import Counter
from contextlib import contextmanager
from itertools import accumulate
from typing import NamedTuple
from unittest import mock

import attrs

from volgraph.testing.payloads import ALPHABET
from volgraph.testing.runtime.network import SimConnection
from volgraph.testing.simulation.failover import draw_failovers, draw_minority, failed_fops
from volgraph.testing.simulation.history import History, violations
from volgraph.testing.simulation.paths import CLIENTS, PERIOD_SECONDS, draw_outages, draw_path_workload
from volgraph.testing.simulation.plan import (
    BLOCKS,
    CRASHES,
    RELAYED_BLOCK_BYTES,
    SITE,
    UNDONE_BY,
    Do,
    Fault,
    Go,
    Step,
    brick,
    node,
    site,
)
from volgraph.testing.simulation.simulate import simulate
from volgraph.translators import Afr


def _site(name, leaves):
    return site(name, *(brick(f"{name}{number}") for number in range(1, leaves + 1)))


SHAPES = {
    "3x3": [_site(name, 3) for name in "abc"],
    "nested": [
        site("a", _site("ax", 2), _site("ay", 2)),
        site("b", _site("bx", 2), brick("b1")),
        _site("c", 1),
        brick("d"),
    ],
}
SEPARATION = Go.PARTITION, Go.CUT


def recommended(seed, *children):
    """Return a strict mirror. Some seeds fence silent replicas sooner, or never. Few have a heal daemon."""
    fencing = ({}, {"laggard_timeout": 0.5}, {"laggard_timeout": 0})[seed % 3]
    return node(Afr.recommended, *children, self_heal_daemon=seed % 4 == 3, **fencing)


def draw_outage(rng, tree, server, when, clients, loses_power):
    """Return the faults that take a server away from these clients at least, by a kill, a reset or silence."""
    if rng.random() < 0.4:
        has_disk = tree.servers()[server].type != SITE
        return [Fault(when, Go.KILL, server, keep=rng.choice(CRASHES) if loses_power and has_disk else "all")]
    kinds = rng.choice(([Go.PARTITION], SEPARATION))
    links = [0] if tree.server_above(server) else clients  # all clients share a site's links
    return [Fault(when, what, server, client) for client in links for what in kinds]


def repairs(faults, when):
    return [Fault(when, UNDONE_BY[each.what], each.brick, each.client) for each in faults if each.what in UNDONE_BY]


def draw_turns(seed, tree, periods):
    """Return a plan in which the largest minority fails in each period, just after the previous one has returned.

    In most periods, one of its servers fails in the middle of the calls. In some, each client loses another site.
    """
    rng, faults = random.Random(f"{seed}/turns"), []
    loses_power = rng.random() < 1 / 3
    for period in range(1, periods + 1):
        start = period * PERIOD_SECONDS
        if rng.random() < 0.2:
            views = enumerate(rng.sample(tree.children, CLIENTS))
            outage = [Fault(start + 0.5, what, each.name, client) for client, each in views for what in SEPARATION]
            faults += [*outage, *repairs(outage, start + PERIOD_SECONDS)]
            continue
        clients = rng.choice((range(CLIENTS), rng.sample(range(CLIENTS), 2)))
        last, *others = draw_minority(rng, tree)
        outage = [each for name in others for each in draw_outage(rng, tree, name, start + 0.5, clients, loses_power)]
        packets = 1 + int(rng.expovariate(1 / 300)) if rng.random() < 0.7 else 0
        first, *rest = draw_outage(rng, tree, last, start + (1.0 if packets else 0.5), clients, loses_power)
        outage += [attrs.evolve(first, after=packets), *rest]
        faults += [*outage, *repairs(outage, start + PERIOD_SECONDS)]
    return draw_path_workload(seed, periods), faults


def draw_lost_majorities(seed, tree, periods):
    """A large tree may never have a majority again, so the file of `with_data` gets a write before the first outage."""
    first, *others = draw_path_workload(seed, periods)
    write = 0.4 * PERIOD_SECONDS, Step(0, Do.WRITE, b"data", 0, sync=True, cached=True)
    return [untimed([*timed(first), write]), *others], draw_outages(seed, tree, periods=periods)


def timed(steps):
    return [*zip(accumulate(step.pause for step in steps), steps, strict=True)]


def untimed(steps):
    steps = sorted(steps, key=lambda each: each[0])
    previous = [0, *(when for when, _ in steps)]
    return [
        attrs.evolve(step, pause=round(when - last, 3)) for (when, step), last in zip(steps, previous, strict=False)
    ]


def with_data(seed, workload):
    """Add a write and a read of one more file beside the steps, since some workloads change only directories."""
    rng, clients = random.Random(f"{seed}/data"), [timed(steps) for steps in workload]
    seconds = {int(when * 2 + 0.01) / 2 for steps in clients for when, _ in steps if when > PERIOD_SECONDS}
    clients[0].append((0.1, Step(0, Do.CREATE, b"data", sync=True)))
    for when in sorted(seconds):
        write = Step(0, Do.WRITE, b"data", rng.randrange(BLOCKS), sync=rng.random() < 0.5, cached=True)
        rng.choice(clients).append((when, write))
        rng.choice(clients).append((when + rng.choice((0, 0.02, 0.3)), Step(0, Do.READ, b"data")))
    return [untimed(steps) for steps in clients]


PLANS = {"turns": draw_turns, "failovers": draw_failovers, "lost-majorities": draw_lost_majorities}


@contextmanager
def counting_data():
    """Count the bytes of file data that cross the network, by sender and receiver."""
    counts, send = Counter(), SimConnection.send

    def counting(connection, buffers):
        counts[connection.host, connection.far.host] += len(ALPHABET) * b"".join(buffers).count(ALPHABET)
        send(connection, buffers)

    with mock.patch.object(SimConnection, "send", counting):
        yield counts


class Result(NamedTuple):
    history: History
    violations: list[str]
    counts: Counter
    """What the run has covered. Failed calls are counted by their `Exemption`."""


def count_calls(history, failures):
    counts = Counter(exemption for _, exemption in failures)
    return counts + Counter(calls=len(history.fops), faults=len(history.injected))


def run_tree(shape, plan, seed, periods=8):
    """Check linearizability and progress, and that the clients have left the copying of their data to the sites."""
    tree = recommended(seed, *SHAPES[shape])
    workload, faults = PLANS[plan](seed, tree, periods)
    with counting_data() as data:
        history = simulate(tree, with_data(seed, workload), faults, seed, progress=True)
    counts = count_calls(history, failed_fops(tree, history.fops, history.injected))
    sent = sum(count for (sender, _), count in data.items() if sender not in tree.servers())
    received = sum(count for (_, receiver), count in data.items() if receiver in tree.bricks())
    written = RELAYED_BLOCK_BYTES * sum(fop.do in (Do.WRITE, Do.APPEND) and not fop.error for fop in history.fops)
    counts.update({"bytes written": written, "bytes from clients": sent, "bytes to leaves": received})
    found = violations(history)
    if not received - sent >= written > 0:  # any majority has several leaves of one site
        found.append(f"relayed: for {written} bytes written, the clients sent {sent}, and the leaves got {received}")
    return Result(history, found, counts)
