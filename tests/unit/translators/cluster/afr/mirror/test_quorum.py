"""Replication decisions as pure functions: single cases, and all cases for two and three children."""

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from itertools import combinations, permutations, product

import pytest

from volgraph.graph import Gfid, Iatt, Outcome, Translator, Written, fail, outcome_unknown
from volgraph.translators.cluster.afr.blame.rules import (
    best_file,
    certain,
    direction,
    fail_short_writes,
    judge,
    symmetric_error,
    unanimous,
    vote_on_name,
)
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Counters, Kind
from volgraph.translators.cluster.afr.mirror.quorum import Copy, Quorum, combined_error, conflict, quorum_of, readable

CHILD = Translator("child")
FILE, OTHER = Gfid(b"f" * 16), Gfid(b"o" * 16)
NO_COPY: frozenset[int] = frozenset()


def only(*children: int) -> frozenset[int]:
    return frozenset(children)


def iatt(size: int = 0, gfid: Gfid = FILE, kind: int = stat.S_IFREG) -> Iatt:
    return Iatt(gfid, os.stat_result((kind | 0o644, 1, 0, 1, 0, 0, size, 0, 0, 0)))


def copies(*changelogs: str, sizes: Sequence[int] = (), dirty: str = "") -> dict[int, Copy]:
    """Return the copies of a file. Each string is one changelog, with one digit per child: its missed writes."""
    found = {}
    for child, counts in enumerate(changelogs):
        pending: list[Counters] = [(int(count), 0, 0) for count in counts]
        unknown = (int(dirty[child]) if dirty else 0, 0, 0)
        found[child] = Copy(iatt(sizes[child] if sizes else 0), Changelog(pending, unknown))
    return found


def outcomes(*replies: int | str) -> dict[int, Outcome[Written]]:
    """Return an outcome for each child, given the number of bytes written or the name of an errno.

    A trailing ? makes the outcome unknown. An empty string means that the child did not get the fop.
    """
    return {child: _outcome(reply) for child, reply in enumerate(replies) if reply != ""}


def _outcome(reply: int | str) -> Outcome[Written]:
    if isinstance(reply, int):
        return Outcome(CHILD, Written(count=reply))
    error = fail(getattr(errno, reply.rstrip("?")))
    return Outcome(CHILD, error=outcome_unknown(error) if reply.endswith("?") else error)


# --- quorum ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "count", "children", "enough", "too_few"),
    [
        ("none", 1, 2, [{0}, {1}], [NO_COPY]),
        ("auto", 1, 3, [{0, 1}, {1, 2}], [{0}, {2}]),
        ("fixed", 2, 2, [{0, 1}], [{0}, {1}]),
        ("auto", 1, 2, [{0}, {0, 1}], [{1}]),
        ("auto", 1, 4, [{0, 3}, {1, 2, 3}], [{1, 2}, {0}]),
    ],
)
def test_quorum_options_determine_sufficient_replica_sets(
    kind: str, count: int, children: int, enough: list[set[int]], too_few: list[set[int]]
) -> None:
    quorum = quorum_of(kind, count, children)

    assert all(map(quorum.met, enough))
    assert not any(map(quorum.met, too_few))


@pytest.mark.parametrize("children", range(1, 6))
def test_quorum_overlaps_only_if_all_quorums_intersect(children: int) -> None:
    for quorum in [Quorum(children, count) for count in range(1, children + 1)]:
        groups = [set(each) for size in range(children + 1) for each in combinations(range(children), size)]
        met = [group for group in groups if quorum.met(group)]
        assert quorum.overlaps == all(one & other for one in met for other in met)


# --- after the fop ---------------------------------------------------------------------------------------------------


def test_replica_that_failed_the_fop_is_blamed() -> None:
    verdict = judge(outcomes(4, "ENOSPC"), {0, 1}, quorum_of("none", 1, 2))

    assert (verdict.error, verdict.succeeded, verdict.blame) == (None, only(0), only(1))


def test_replica_that_never_received_the_fop_is_blamed() -> None:
    assert judge(outcomes(4, ""), {0, 1}, quorum_of("none", 1, 2)).blame == {1}


def test_identical_error_on_all_replicas_blames_none() -> None:
    verdict = judge(outcomes("ENOSPC", "ENOSPC"), {0, 1}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.blame, verdict.outcome_unknown) == (errno.ENOSPC, NO_COPY, False)


def test_differing_entry_errors_return_good_replicas_error_without_blame() -> None:
    verdict = judge(outcomes("ENOTEMPTY", "EEXIST", "ENOENT"), {0, 1}, quorum_of("auto", 1, 3))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.blame, verdict.outcome_unknown) == (errno.EEXIST, NO_COPY, False)


@pytest.mark.parametrize(
    "replies",
    [("ENOSPC", "EIO"), ("ENOTEMPTY", "EIO"), ("ENOTEMPTY", "ESTALE?"), ("ENOTCONN?", "ENOTCONN?"), (4, "EIO", "EIO")],
    ids=lambda replies: " ".join(map(str, replies)),
)
def test_mixed_failures_without_quorum_give_unknown_outcome(
    replies: tuple[int | str, ...],
) -> None:
    quorum = quorum_of("auto" if len(replies) > 2 else "none", 1, len(replies))
    verdict = judge(outcomes(*replies), range(len(replies)), quorum)

    assert verdict.error is not None
    assert verdict.outcome_unknown
    assert not verdict.blame


def test_success_on_only_stale_replica_is_an_error() -> None:
    verdict = judge(outcomes("EIO", 4), {0}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.outcome_unknown) == (errno.EIO, True)


def test_enospc_below_quorum_states_required_replica_count() -> None:
    one_offline = judge(outcomes(4, "ENOSPC", ""), {0, 1}, quorum_of("auto", 1, 3))
    all_full = judge(outcomes("ENOSPC", "ENOSPC"), {0, 1}, quorum_of("none", 1, 2))

    assert one_offline.error is not None
    assert all_full.error is not None
    assert "2 of 3 replicas must apply a change" in str(one_offline.error)
    assert "must take" not in str(all_full.error)


def test_enoent_from_only_stale_replica_becomes_enotconn() -> None:
    verdict = judge(outcomes("", "ENOENT"), {0}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.outcome_unknown) == (errno.ENOTCONN, True)


def every_case() -> Iterator[tuple[tuple[int | str, ...], set[int], Quorum]]:
    """Yield every combination of replies, good replicas and several quorums, for two and three children.

    A reply is a success, one of two errors, an unknown outcome, or absent.
    """
    possible_replies: tuple[int | str, ...] = (4, "ENOSPC", "EIO", "ENOTCONN?", "")
    for children in (2, 3):
        goods = [set(each) for size in range(1, children + 1) for each in combinations(range(children), size)]
        quorums = [
            quorum_of("none", 1, children),
            quorum_of("auto", 1, children),
            quorum_of("fixed", children, children),
        ]
        for replies in product(possible_replies, repeat=children):
            yield from ((replies, good, quorum) for good in goods for quorum in quorums)


def test_success_needs_quorum_with_good_replica_and_blames_the_rest() -> None:
    for replies, good, quorum in every_case():
        done = {child for child, reply in enumerate(replies) if reply == 4}
        verdict = judge(outcomes(*replies), good, quorum)

        assert verdict.succeeded == done
        if verdict.error is None:
            assert quorum.met(done)
            assert done & good
            assert verdict.blame == set(range(quorum.children)) - done
        else:
            assert not verdict.blame
            assert verdict.outcome_unknown or not done


def test_failure_is_definite_only_if_all_errors_match() -> None:
    for replies, good, quorum in every_case():
        verdict = judge(outcomes(*replies), good, quorum)
        if verdict.error is not None and not verdict.outcome_unknown:
            assert {reply for reply in replies if reply != ""} in ({"ENOSPC"}, {"EIO"})


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        (("EIO", "ENOSPC"), "ENOSPC"),
        (("ENOSPC", "ENOENT"), "ENOENT"),
        (("EACCES", "EIO"), "EIO"),
        (("EIO", "ENOTCONN"), "EIO"),
        (("ENOTCONN", "ENOTCONN"), "ENOTCONN"),
    ],
)
def test_combined_error_is_the_most_informative_errno(errors: tuple[str, ...], expected: str) -> None:
    assert combined_error(outcomes(*errors).values()).errno == getattr(errno, expected)


def test_errors_are_not_symmetric_if_one_outcome_is_unknown() -> None:
    assert symmetric_error(outcomes("EIO", "EIO").values()) is not None
    assert symmetric_error(outcomes("EIO", "EIO?").values()) is None
    assert symmetric_error(outcomes("EIO", 4).values()) is None


def test_write_shorter_than_on_peer_counts_as_failed() -> None:
    replies = outcomes(4, 3, "EIO")
    assert not unanimous(replies.values())
    fail_short_writes(replies)

    assert [each.ok for each in replies.values()] == [True, False, False]


def test_writes_are_unanimous_if_all_have_the_same_length() -> None:
    assert unanimous(outcomes(4, 4).values())
    assert not unanimous(outcomes(4, "EIO").values())


# --- readable replicas and heal direction ----------------------------------------------------------------------------


def test_replica_is_readable_unless_blamed() -> None:
    assert readable(copies("00", "00")) == {0, 1}
    assert readable(copies("01", "00")) == {0}
    assert readable(copies("01", "10")) == NO_COPY
    assert readable(copies("001", "000", "000")) == {0, 1}
    assert readable(copies("01", "00"), [Kind.METADATA]) == {0, 1}


def test_strict_reads_need_quorum_of_matching_good_replicas() -> None:
    quorum = quorum_of("auto", 1, 3)
    equal = copies("000", "000", "000")
    good = {child: equal[child] for child in (0, 1)}

    assert certain(good, False, quorum) == {0, 1}
    assert certain(good, True, quorum) == NO_COPY
    assert certain({0: equal[0]}, False, quorum) == NO_COPY
    assert certain(copies("000", "000", "000", sizes=(1, 2, 1)), False, quorum) == NO_COPY


def test_differing_gfids_or_types_are_a_conflict() -> None:
    assert conflict([iatt(), iatt(5)]) == ""
    assert "gfids" in conflict([iatt(), iatt(gfid=OTHER)])
    assert "types" in conflict([iatt(), iatt(kind=stat.S_IFIFO)])


@pytest.mark.parametrize(
    ("changelogs", "majority", "sources"),
    [
        (("00", "00"), None, {0, 1}),
        (("01", "00"), None, {0}),
        (("00", "10"), None, {1}),
        (("01", "10"), None, NO_COPY),
        (("11", "00"), None, {0, 1}),
        (("001", "001", "110"), 2, {0, 1}),
        (("001", "001", "110"), None, NO_COPY),
        (("010", "001", "100"), 2, NO_COPY),
        (("001", "000", "100"), 2, {1}),
    ],
    ids=lambda case: " ".join(case) if isinstance(case, tuple) else str(case),
)
def test_replica_is_source_if_unblamed_or_blame_is_outvoted(
    changelogs: tuple[str, ...], majority: int | None, sources: set[int]
) -> None:
    found = direction(copies(*changelogs), Kind.DATA, majority)

    assert found.sources == sources
    assert found.split is (not sources)


def all_changelogs(children: int) -> Iterator[tuple[str, ...]]:
    rows = ["".join(row) for row in product("01", repeat=children)]
    yield from product(rows, repeat=children)


@pytest.mark.parametrize(("children", "majority"), [(2, None), (3, None), (3, 2)])
def test_heal_direction_partitions_replicas_consistently_with_blame(children: int, majority: int | None) -> None:
    for changelogs in all_changelogs(children):
        found = direction(copies(*changelogs), Kind.DATA, majority)
        unblamed = {j for j in range(children) if not any(changelogs[i][j] == "1" for i in range(children))}

        assert found.sources | found.sinks == set(range(children))
        assert not found.sources & found.sinks
        assert unblamed <= found.sources
        assert not any(changelogs[one][source] == "1" for one in unblamed for source in found.sources)


@pytest.mark.parametrize(("children", "majority"), [(2, None), (3, None), (3, 2)])
def test_heal_sources_are_independent_of_child_order(children: int, majority: int | None) -> None:
    """The symmetric-replicas invariant: no brick is special."""
    for changelogs in all_changelogs(children):
        found = direction(copies(*changelogs), Kind.DATA, majority)
        for order in permutations(range(children)):
            moved = ["".join(changelogs[i][j] for j in order) for i in order]
            again = direction(copies(*moved), Kind.DATA, majority)
            assert {order[child] for child in again.sources} == found.sources


def test_best_file_is_largest_then_highest_dirty_count() -> None:
    assert best_file(copies("00", "00", sizes=(1, 2)), {0, 1}) == 1
    assert best_file(copies("00", "00", sizes=(2, 2), dirty="01"), {0, 1}) == 1
    assert best_file(copies("00", "00", sizes=(2, 2)), {0, 1}) == 0


def moves(*changelogs: str) -> dict[int, Copy]:
    """Return the copies of an object. Each string is one changelog: 1 for each child that missed the last move."""
    return {
        child: Copy(iatt(), Changelog([(0, int(count), 0) for count in counts]))
        for child, counts in enumerate(changelogs)
    }


def test_entry_in_doubt_is_kept_if_any_replica_has_it() -> None:
    assert vote_on_name({1: iatt()}, {FILE: {1: moves("00", "00")[1]}}, {0, 1}, None) == (FILE, only(1))


def test_moved_object_is_not_kept_at_old_name() -> None:
    assert vote_on_name({1: iatt()}, {FILE: moves("01", "00")}, {0, 1}, None) == (None, only(0))


def test_entry_conflict_goes_to_majority_then_first_replica() -> None:
    found = {0: iatt(), 1: iatt(gfid=OTHER), 2: iatt(gfid=OTHER)}
    changelogs = moves("000", "000", "000")
    each = {FILE: {0: changelogs[0]}, OTHER: {1: changelogs[1], 2: changelogs[2]}}

    assert vote_on_name(found, each, {0, 1, 2}, 2) == (OTHER, only(1, 2))
    del found[2], each[OTHER][2]
    assert vote_on_name(found, each, {0, 1}, None) == (FILE, only(0))
