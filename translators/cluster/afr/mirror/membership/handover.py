"""The handover of marks to a brick that may have been reverted to a snapshot (see `storage.strict.marks`).

Such a brick *awaits* its peers. The monitor's probes do the I/O: that of a peer returns its marks, and the next one of
the brick delivers them. Until then the two never serve together. The numbered rule is one of
`docs/design/strict-writes.md`.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from volgraph.translators.storage.strict.marks import EVERY_PEER, Handover

from ..members import Member, Members, State
from ..superblock import NO_ID


class Wait(NamedTuple):
    """A brick that needs the marks of a peer."""

    brick: int
    peer: int


def _awaits(member: Member, peer: int) -> bool:
    if member.identity is None or peer == member.index:
        return False
    return member.awaited == EVERY_PEER or member.identity.at(peer) in member.awaited


def awaiting(members: Members, peer: int) -> Mapping[int, int]:
    """Return the bricks that need a peer's marks, each with its connection. The marks are valid only for that."""
    return {member.index: member.disconnections for member in members if _awaits(member, peer)}


def handover_to(member: Member, peer: int | None = None, marks: object = b"") -> Handover:
    """Return what gives a brick the marks of a peer. Without one, it only names the brick's peers."""
    assert member.identity is not None
    identity = member.identity
    others = frozenset(identity.everyone) - {NO_ID, identity.own, NO_ID if peer is None else identity.at(peer)}
    return Handover(others, marks if isinstance(marks, bytes) else None)


def waits_among(members: Members, admitted: Collection[int]) -> list[Wait]:
    return [
        Wait(brick, peer) for brick in sorted(admitted) for peer in sorted(admitted) if _awaits(members[brick], peer)
    ]


def withheld(members: Members, waits: Collection[Wait], fenced: Collection[int]) -> frozenset[int]:
    """Rule 66: return the replicas that must not serve yet. Of each two, one that serves already continues."""

    def choose(wait: Wait) -> int:
        return wait.peer if wait.peer in fenced or members[wait.brick].state is State.ONLINE else wait.brick

    return frozenset(map(choose, waits))


def needs_all_replies(members: Members) -> bool:
    """Rule 66: return whether a peer that has neither replied nor gone down may have what a brick has lost."""
    return bool(members.suspects) or any(awaiting(members, peer.index) for peer in members if not peer.heard)
