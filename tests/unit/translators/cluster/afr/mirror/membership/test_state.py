"""The replica state machine and the admission rules, without bricks."""

import itertools
import random
from typing import Any

import pytest

from volgraph.translators.cluster.afr.mirror.members import (
    TRANSITIONS,
    Admission,
    Event,
    Member,
    Members,
    Reject,
    Rejection,
    Sighting,
    State,
    TransitionError,
)
from volgraph.translators.cluster.afr.mirror.membership.admission import UsedDisks, admit
from volgraph.translators.cluster.afr.mirror.membership.generations import proves_rollback
from volgraph.translators.cluster.afr.mirror.superblock import NO_ID, Identity, ResyncMarker, Superblock

A, B, C, X, Y, Z = (bytes([letter]) * 16 for letter in b"abcxyz")


def disk(own: bytes, *everyone: bytes, **fields: Any) -> Superblock:
    return Superblock(Identity(own, everyone), **fields)


def sighting(root: Superblock, count: int = 2) -> Sighting:
    assert root.identity is not None
    return Sighting(root.identity, tuple(root.generations.get(each, 0) for each in range(count)), root, 0)


def probed(*roots: Superblock | None) -> Members:
    """Return members that have replied with these superblocks. None stands for a child that is down."""
    members = Members(f"b{number}" for number in range(len(roots)))
    for member, root in zip(members, roots, strict=True):
        member.fire(Event.LINK_DOWN if root is None else Event.LINK_UP)
        if root is not None:
            member.superblock, member.resync = root, root.resync
            member.seen = sighting(root, len(roots)) if root.identity else None
    return members


def settle(members: Members, used: UsedDisks | None = None, fenced: tuple[int, ...] = ()) -> list[State | Reject]:
    """Run admission as the monitor does, and return each member's state, or its reason if it is rejected."""
    used = used or UsedDisks()
    admission = admit(members, used, is_up=bool(members.online))
    used.add(members, admission.admitted)
    members.apply(admission)
    members.select_serving(fenced)
    members.refresh()
    return [member.state if member.rejection is None else member.rejection.reason for member in members]


ONLINE, DOWN = State.ONLINE, State.DOWN

# --- the table -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", State)
def test_member_event_follows_transition_table_or_raises(state: State) -> None:
    for event in Event:
        member = Member(0, "b0", state)
        if event in TRANSITIONS[state]:
            member.fire(event)
            assert member.state is TRANSITIONS[state][event] is not state
        else:
            with pytest.raises(TransitionError):
                member.fire(event)
            assert member.state is state


def reachable(start: State, without: Event | None = None) -> set[State]:
    found = {start}
    for _ in State:
        found |= {to for state in found for event, to in TRANSITIONS[state].items() if event is not without}
    return found


def test_every_member_state_is_reachable_and_none_is_terminal() -> None:
    assert reachable(State.UNKNOWN) == set(State)
    assert all({ONLINE, DOWN} <= reachable(state) for state in State)


@pytest.mark.parametrize("check", [Event.LINK_UP, Event.ADMIT, Event.CURRENT])
def test_no_replica_serves_without_passing_each_check(check: Event) -> None:
    assert reachable(DOWN, without=check).isdisjoint({ONLINE, State.FENCED})


def test_random_admission_sequences_keep_member_sets_consistent() -> None:
    rng, members = random.Random(0), Members("abc")
    for _ in range(2000):
        member = members[rng.randrange(3)]
        if rng.random() < 0.3:
            member.fire(Event.LINK_DOWN if member.connected else Event.LINK_UP)
        member.needs = {frozenset([rng.randrange(3)]): 1} if rng.random() < 0.3 else {}
        verdicts = {each.index: rng.choice("aaru") for each in members if each.connected}
        admitted = frozenset(child for child, verdict in verdicts.items() if verdict == "a")
        rejections = {child: Rejection(Reject.FOREIGN) for child, verdict in verdicts.items() if verdict == "r"}
        fenced = {child for child in range(3) if rng.random() < 0.2}
        members.apply(Admission(admitted, rejections))
        members.select_serving(fenced)
        members.refresh()
        assert members.active == members.may_serve(admitted)
        assert members.online == members.active - fenced
        assert members.quarantined == members.where(lambda each: each.rejection) == rejections.keys()


def test_outdated_replica_serves_only_with_its_source_connected() -> None:
    members = probed(disk(A, A, B), disk(B, A, B))
    members[1].needs[frozenset([0])] = 1
    assert settle(members) == [ONLINE, ONLINE]
    assert settle(members, fenced=(0,)) == [State.FENCED, ONLINE]
    members[0].fire(Event.LINK_DOWN)
    assert settle(members) == [DOWN, State.STANDBY]


def test_unconfirmed_replica_keeps_probing_and_unreadable_stays_rejected() -> None:
    members = probed(disk(A, A, B, C), disk(B, A, B, C), None)
    members[1].unconfirmed_by = {0}
    members[2].fire(Event.LINK_UP)
    members[2].reject(Rejection(Reject.UNREADABLE))
    assert settle(members) == [ONLINE, State.PROBING, Reject.UNREADABLE]


# --- the rules -------------------------------------------------------------------------------------------------------

RESYNCING = ResyncMarker(("b0",))
CASES: dict[str, tuple[list[Superblock | None], list[State | Reject]]] = {
    "a pair": ([disk(A, A, B), disk(B, A, B)], [ONLINE, ONLINE]),
    "blank": ([disk(A, A, B), Superblock()], [ONLINE, Reject.BLANK]),
    "one brick twice": ([disk(NO_ID, A, B), disk(NO_ID, A, B)], [Reject.SAME_BRICK] * 2),
    "a clone": ([disk(A, A, B), disk(A, A, B)], [ONLINE, Reject.CLONE]),
    "swapped": ([disk(B, A, B), disk(A, A, B)], [Reject.MISPLACED] * 2),
    "a tie of two mirrors": ([disk(A, A, B), disk(Y, X, Y)], [Reject.FOREIGN] * 2),
    "outvoted": ([disk(A, A, B, C), disk(B, A, B, C), disk(Z, X, Y, Z)], [ONLINE, ONLINE, Reject.FOREIGN]),
    "removed": ([disk(A, A, tombstones={B[:8]: 1}), disk(B, A, B)], [ONLINE, Reject.REMOVED]),
    "a successor is listed": ([disk(A, A, C), disk(B, A, B)], [ONLINE, Reject.SUPERSEDED]),
    "a predecessor": ([disk(X, X, Y, predecessors=(B,)), disk(B, A, B)], [ONLINE, Reject.SUPERSEDED]),
    "a tombstone": ([disk(X, X, Y, tombstones={B[:8]: 1}), disk(B, A, B)], [ONLINE, Reject.SUPERSEDED]),
    "each replaced the other": (
        [disk(A, A, Y, predecessors=(B,)), disk(B, X, B, predecessors=(A,))],
        [Reject.FOREIGN] * 2,
    ),
    "one slot, no evidence": ([disk(B, A, B), disk(C, A, C)], [Reject.AMBIGUOUS] * 2),
    "one slot, by generation": (
        [disk(B, A, B, generations={0: 5, 1: 9}), disk(C, A, C, generations={0: 6, 1: 1})],
        [Reject.SUPERSEDED, ONLINE],
    ),
    "one slot, by a third replica": (
        [disk(B, A, B, C, generations={0: 9}), disk(Y, A, Y, C), disk(C, A, Y, C)],
        [Reject.SUPERSEDED, ONLINE, ONLINE],
    ),
    "one slot of two mirrors": ([disk(B, A, B), disk(Y, X, Y)], [Reject.FOREIGN, ONLINE]),
    "resyncing beside its source": ([disk(A, A, B), disk(B, A, B, resync=RESYNCING)], [ONLINE, ONLINE]),
    "resyncing alone": ([None, disk(B, A, B, resync=RESYNCING)], [DOWN, Reject.INCOMPLETE]),
    "outdated only relative to each other": (
        [
            disk(A, A, B, resync=ResyncMarker(("b1",), is_outdated=True)),
            disk(B, A, B, resync=ResyncMarker(("b0",), is_outdated=True)),
        ],
        [ONLINE, ONLINE],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_admission_gives_expected_verdict_for_each_superblock_combination(case: str) -> None:
    roots, expected = CASES[case]
    assert settle(probed(*roots)) == expected


def test_serving_replica_is_rejected_once_rolled_back_or_replaced() -> None:
    members = probed(disk(A, A, B, C), disk(B, A, B, C), disk(C, A, B, C))
    assert settle(members) == [ONLINE] * 3
    members[0].superblock = disk(A, A, B, Z, predecessors=(C,))
    members[1].rolled_back = True
    assert settle(members) == [ONLINE, Reject.ROLLED_BACK, Reject.SUPERSEDED]


def test_client_rejects_disks_contradicting_those_it_has_used() -> None:
    used = UsedDisks()
    settle(probed(disk(A, A, C, predecessors=(B,)), None), used)
    assert settle(probed(None, disk(B, A, B)), used) == [DOWN, Reject.SUPERSEDED]
    assert settle(probed(disk(X, X, Y), disk(Y, X, Y)), used) == [Reject.OTHER_MIRROR] * 2


@pytest.mark.parametrize("value", [b"short", b"x" * 16, b"x" * 40, NO_ID])
def test_child_with_malformed_identity_is_not_admitted(value: bytes) -> None:
    assert admit(probed(disk(X, X, Y), Superblock(Identity.decode(value))), UsedDisks(), False).admitted == {0}


def test_first_use_waits_for_every_child() -> None:
    assert admit(probed(Superblock(), None), UsedDisks(), False, (A, B)) == Admission(frozenset(), first_use=True)


def test_no_combination_of_identities_admits_children_of_different_mirrors() -> None:
    disks = [disk(own, *ids) for ids in ((A, B, C), (X, Y, Z)) for own in (*ids, NO_ID)]
    for roots in itertools.product([None, Superblock(), disk(NO_ID), *disks], repeat=3):
        members = probed(*roots)
        admission, found = admit(members, UsedDisks(), False, (A, B, C)), members.identities
        known = {child: identity for child, identity in found.items() if identity is not None}
        assert all(known[child].everyone[child] == known[child].own != NO_ID for child in admission.admitted)
        assert len({known[child].everyone for child in admission.admitted}) <= 1
        if admission.write is not None:
            assert len(found) == 3
            assert not admission.admitted
            assert all(each.everyone == admission.write[1].everyone for each in known.values())


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        (disk(B, A, B, generations={1: 57}), False),
        (disk(B, A, B, generations={1: 41}), True),
        (disk(B, A, B, generations={1: 60}, solo_runs={A[:8]: (50, 60)}), True),
        (disk(B, X, B, generations={1: 41}), True),
        (disk(B, X, B, generations={1: 41}, predecessors=(A,)), False),
        (disk(Y, X, Y, generations={1: 41}), False),
    ],
)
def test_generation_recorded_by_peer_proves_rollback(own: Superblock, expected: bool) -> None:
    assert proves_rollback(0, sighting(disk(A, A, B, generations={1: 57})), 1, sighting(own)) is expected
