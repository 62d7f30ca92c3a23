"""Planted bugs in the tie-breaker of a strict pair. A fixed scene of `check_consistency` finds each."""

from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.strict import returning
from volgraph.graph.runtime.tickets import MemoryTickets
from volgraph.testing.simulation.consistency import Subject, failover_scenes
from volgraph.testing.simulation.scene import read
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.strict.tiebreaker import TicketTiebreaker


def play(name: str, disks: str = "ab"):
    """Play a failover scene on a plain pair. The second disk is the stale one."""
    scene = read(failover_scenes(*disks, reader="two")[name], copies=2)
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
