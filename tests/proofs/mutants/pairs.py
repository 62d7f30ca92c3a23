"""Planted bugs in the tie-breaker of a strict pair. A scene shows each."""

from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.strict import returning
from volgraph.graph.runtime.tickets import MemoryTickets
from volgraph.testing.simulation.consistency import Subject
from volgraph.testing.simulation.scene import UNLINKED, read
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.strict.tiebreaker import TicketTiebreaker


def failover_scenes(first: str, second: str) -> dict[str, str]:
    """Return the scenes, by name, in which `second` misses a change of a pair, and is then the only replica left.

    The writer stays until the end, because a strict pair has its ticket on the host of a running client.
    """
    reads = "{0} two get x; {0} one get x"
    missed = f"0 one put x; 1 {second} dies; 2 one put x"
    unhealed = f"{missed}; 3 {first} fails readdir; 3 {second} back"
    key = f"{UNLINKED}x"
    removed = f"0 one put {key}; 1 {second} fails writev; 2 one put {key}; 3 {second} well"
    return {
        "stale-returns-alone": f"{missed}; 3 {first} dies; 3 {second} back; {reads.format(10)}",
        # Both replicas are online for a while, but no healer can list what is pending.
        "unhealed-is-left": f"{unhealed}; 12 {first} dies; {reads.format(15)}",
        # The pair is in sync again before the second failover, but no heal reaches a file without a name.
        "removed-file-stays-open": f"{removed}; 15 {first} dies; 20 one get {key}",
    }


def play(name: str, disks: str = "ab"):
    """Play a failover scene on a plain pair. The second disk is the stale one."""
    scene = read(failover_scenes(*disks)[name], copies=2)
    return Subject.of(partial(Afr, "mirror"), None, copies=2, clients=2, host_faults=()).play(scene)


def by_scene(name: str):
    def detect() -> str:
        story = play(name)
        return story.wrong and f"no-stale-reads ({name}): {story.wrong}"

    return detect


def grants_without_ticket() -> AbstractContextManager[object]:
    return mock.patch.object(MemoryTickets, "spend", lambda tickets, ticket, disk: disk)


PAIRS = (
    Mutant(
        "P3",
        "no-ticket: a replica gets the grant although the ticket was spent on the other",
        grants_without_ticket,
        by_scene("stale-returns-alone"),
    ),
    Mutant(
        "P6",
        "no-check: a grant ends before the other replica is healed",
        returning(TicketTiebreaker, "_has_caught_up", True),
        by_scene("unhealed-is-left"),
    ),
    Mutant(
        "P8b",
        "a removed file stays readable after a second failover",
        returning(TicketTiebreaker, "_lose_removed_files"),
        by_scene("removed-file-stays-open"),
    ),
)
