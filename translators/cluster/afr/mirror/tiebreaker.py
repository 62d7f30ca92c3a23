"""The mirror's interface to the tie-breaker of a strict pair, which `strict.tiebreaker` implements."""

from collections.abc import Collection, Mapping, Sequence

from volgraph.graph.status import Problem, Remedy

from .members import Member


class Tiebreaker:
    """Decides whether one of two replicas is a quorum by itself. This base class is that of every other mirror."""

    settled = True
    """False from a change of the online replicas until its consequences are known."""

    @property
    def waiting(self) -> Member | None:
        """The only usable replica, if it may not serve alone."""
        return None

    @property
    def holder(self) -> str:
        """The user and host that have the open ticket, or ""."""
        return ""

    def may_fail_over_to(self, replicas: Collection[int]) -> bool:
        """Return whether these replicas, which are no quorum, may become one without the other."""
        return False

    def explain_wait(self) -> Problem | None:
        """Return the problem of the replica that is `waiting`, with its remedies."""
        return None

    def ways_to_ticket(self, replica: int) -> Sequence[Remedy]:
        """Return how the replica that is `waiting` may still get the grant without a loss."""
        return ()

    def members_changed(self) -> None:
        return

    def close(self) -> None:
        return

    async def decide(self, errors: Mapping[int, OSError]) -> None:
        """Continue without a replica that has failed with an error, if possible. Wait for the outcome."""

    async def update(self) -> None:
        """Act on the result of a heal now, since the process may be about to exit."""

    async def force(self, replica: int) -> None:
        """Let the replica that is `waiting` serve alone, on the operator's word."""
        raise NotImplementedError

    async def investigate(self) -> Sequence[Problem]:
        """Return why the pair could not fail over now."""
        return ()
