"""The decisions of replication: single cases, and all cases of two and three children. No fop is wound here."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from itertools import combinations, permutations, product

import pytest

from volgraph.graph import Gfid, Iatt, Outcome, Translator, Written, fail, outcome_unknown
from volgraph.translators.cluster.afr.changelog import Changelog, Counters, Kind
from volgraph.translators.cluster.afr.quorum import (
    Copy,
    Quorum,
    best_file,
    certain,
    combined_error,
    conflict,
    direction,
    fail_short_writes,
    judge,
    quorum_of,
    readable,
    standing,
    symmetric_error,
    unanimous,
)

CHILD = Translator("child")
FILE, OTHER = Gfid(b"f" * 16), Gfid(b"o" * 16)
NO_COPY: frozenset[int] = frozenset()


def only(*children: int) -> frozenset[int]:
    return frozenset(children)


def iatt(size: int = 0, gfid: Gfid = FILE, kind: int = stat.S_IFREG) -> Iatt:
    return Iatt(gfid, os.stat_result((kind | 0o644, 1, 0, 1, 0, 0, size, 0, 0, 0)))


def copies(*marks: str, sizes: Sequence[int] = (), dirty: str = "") -> dict[int, Copy]:
    """The copies of a file. Each string is one copy's marks: a digit for each child, the number of writes that it
    missed."""
    found = {}
    for child, counts in enumerate(marks):
        pending: list[Counters] = [(int(count), 0, 0) for count in counts]
        unknown = (int(dirty[child]) if dirty else 0, 0, 0)
        found[child] = Copy(iatt(sizes[child] if sizes else 0), Changelog(pending, unknown))
    return found


def outcomes(*answers: int | str) -> dict[int, Outcome[Written]]:
    """By child: the number of bytes that it wrote, or the name of an errno. With a ? the outcome is unknown; "" if the
    child did not get the fop."""
    return {child: _outcome(answer) for child, answer in enumerate(answers) if answer != ""}


def _outcome(answer: int | str) -> Outcome[Written]:
    if isinstance(answer, int):
        return Outcome(CHILD, Written(count=answer))
    error = fail(getattr(errno, answer.rstrip("?")))
    return Outcome(CHILD, error=outcome_unknown(error) if answer.endswith("?") else error)


# --- quorum ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "count", "children", "enough", "too_few"),
    [
        ("none", 1, 2, [{0}, {1}], [NO_COPY]),
        ("", 1, 2, [{0}, {1}], [NO_COPY]),
        ("", 1, 3, [{0, 1}, {1, 2}], [{0}, {2}]),
        ("fixed", 2, 2, [{0, 1}], [{0}, {1}]),
        ("auto", 1, 2, [{0}, {0, 1}], [{1}]),
        ("auto", 1, 4, [{0, 3}, {1, 2, 3}], [{1, 2}, {0}]),
    ],
)
def test_the_options_decide_which_children_are_a_quorum(
    kind: str, count: int, children: int, enough: list[set[int]], too_few: list[set[int]]
) -> None:
    quorum = quorum_of(kind, count, children)

    assert all(map(quorum.met, enough))
    assert not any(map(quorum.met, too_few))


@pytest.mark.parametrize("children", range(1, 6))
def test_a_quorum_knows_whether_any_two_quorums_share_a_child(children: int) -> None:
    for quorum in [Quorum(children, count) for count in range(1, children + 1)]:
        groups = [set(each) for size in range(children + 1) for each in combinations(range(children), size)]
        met = [group for group in groups if quorum.met(group)]
        assert quorum.overlaps == all(one & other for one in met for other in met)


# --- after the fop ---------------------------------------------------------------------------------------------------


def test_a_copy_is_blamed_for_a_change_that_it_missed() -> None:
    verdict = judge(outcomes(4, "ENOSPC"), {0, 1}, quorum_of("none", 1, 2))

    assert (verdict.error, verdict.succeeded, verdict.blame) == (None, only(0), only(1))


def test_a_child_that_did_not_get_the_fop_is_blamed() -> None:
    assert judge(outcomes(4, ""), {0, 1}, quorum_of("none", 1, 2)).blame == {1}


def test_a_change_that_all_copies_refuse_alike_has_not_happened_and_no_copy_is_blamed() -> None:
    verdict = judge(outcomes("ENOSPC", "ENOSPC"), {0, 1}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.blame, verdict.outcome_unknown) == (errno.ENOSPC, NO_COPY, False)


def test_different_errors_about_names_leave_the_copies_alike_and_the_good_copies_tell_which() -> None:
    verdict = judge(outcomes("ENOTEMPTY", "EEXIST", "ENOENT"), {0, 1}, quorum_of("", 1, 3))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.blame, verdict.outcome_unknown) == (errno.EEXIST, NO_COPY, False)


@pytest.mark.parametrize(
    "answers",
    [("ENOSPC", "EIO"), ("ENOTEMPTY", "EIO"), ("ENOTEMPTY", "ESTALE?"), ("ENOTCONN?", "ENOTCONN?"), (4, "EIO", "EIO")],
    ids=lambda answers: " ".join(map(str, answers)),
)
def test_without_a_quorum_and_with_different_errors_the_outcome_is_unknown(
    answers: tuple[int | str, ...],
) -> None:
    verdict = judge(outcomes(*answers), range(len(answers)), quorum_of("", 1, len(answers)))

    assert verdict.error is not None
    assert verdict.outcome_unknown
    assert not verdict.blame


def test_a_change_that_only_a_stale_copy_made_is_no_success() -> None:
    verdict = judge(outcomes("EIO", 4), {0}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.outcome_unknown) == (errno.EIO, True)


def test_a_change_for_which_too_few_copies_have_room_says_which_is_full_and_what_helps() -> None:
    one_away = judge(outcomes(4, "ENOSPC", ""), {0, 1}, quorum_of("", 1, 3))
    all_full = judge(outcomes("ENOSPC", "ENOSPC"), {0, 1}, quorum_of("", 1, 2))

    assert one_away.error is not None
    assert all_full.error is not None
    assert "2 of 3 replicas must apply a change" in str(one_away.error)
    assert "must take" not in str(all_full.error)


def test_an_enoent_of_a_stale_copy_does_not_count() -> None:
    verdict = judge(outcomes("", "ENOENT"), {0}, quorum_of("none", 1, 2))

    assert verdict.error is not None
    assert (verdict.error.errno, verdict.outcome_unknown) == (errno.ENOTCONN, True)


def every_case() -> Iterator[tuple[tuple[int | str, ...], set[int], Quorum]]:
    """Two and three children with every answer (success, two errors, outcome unknown, not asked), every set of good
    copies before, and several quorums."""
    each_answer: tuple[int | str, ...] = (4, "ENOSPC", "EIO", "ENOTCONN?", "")
    for children in (2, 3):
        goods = [set(each) for size in range(1, children + 1) for each in combinations(range(children), size)]
        quorums = [
            quorum_of("none", 1, children),
            quorum_of("auto", 1, children),
            quorum_of("fixed", children, children),
        ]
        for answers in product(each_answer, repeat=children):
            yield from ((answers, good, quorum) for good in goods for quorum in quorums)


def test_success_needs_a_quorum_with_a_good_copy_in_it_and_blames_all_others() -> None:
    for answers, good, quorum in every_case():
        done = {child for child, answer in enumerate(answers) if answer == 4}
        verdict = judge(outcomes(*answers), good, quorum)

        assert verdict.succeeded == done
        if verdict.error is None:
            assert quorum.met(done)
            assert done & good
            assert verdict.blame == set(range(quorum.children)) - done
        else:
            assert not verdict.blame
            assert verdict.outcome_unknown or not done


def test_copies_are_alike_after_an_error_only_if_all_gave_that_error() -> None:
    for answers, good, quorum in every_case():
        verdict = judge(outcomes(*answers), good, quorum)
        if verdict.error is not None and not verdict.outcome_unknown:
            assert {answer for answer in answers if answer != ""} in ({"ENOSPC"}, {"EIO"})


@pytest.mark.parametrize(
    ("errors", "told"),
    [
        (("EIO", "ENOSPC"), "ENOSPC"),
        (("ENOSPC", "ENOENT"), "ENOENT"),
        (("EACCES", "EIO"), "EIO"),
        (("EIO", "ENOTCONN"), "EIO"),
        (("ENOTCONN", "ENOTCONN"), "ENOTCONN"),
    ],
)
def test_of_several_errors_the_caller_gets_the_one_that_tells_most(errors: tuple[str, ...], told: str) -> None:
    assert combined_error(outcomes(*errors).values()).errno == getattr(errno, told)


def test_errors_are_not_alike_if_one_has_an_unknown_outcome() -> None:
    assert symmetric_error(outcomes("EIO", "EIO").values()) is not None
    assert symmetric_error(outcomes("EIO", "EIO?").values()) is None
    assert symmetric_error(outcomes("EIO", 4).values()) is None


def test_a_write_that_was_shorter_than_another_one_has_failed() -> None:
    answers = outcomes(4, 3, "EIO")
    assert not unanimous(answers.values())
    fail_short_writes(answers)

    assert [each.ok for each in answers.values()] == [True, False, False]


def test_writes_are_unanimous_if_all_have_the_same_length() -> None:
    assert unanimous(outcomes(4, 4).values())
    assert not unanimous(outcomes(4, "EIO").values())


# --- which copies may be read, and which heal which ------------------------------------------------------------------


def test_a_copy_is_read_unless_a_copy_blames_it() -> None:
    assert readable(copies("00", "00")) == {0, 1}
    assert readable(copies("01", "00")) == {0}
    assert readable(copies("01", "10")) == NO_COPY
    assert readable(copies("001", "000", "000")) == {0, 1}
    assert readable(copies("01", "00"), [Kind.METADATA]) == {0, 1}


def test_strict_reads_need_a_quorum_of_good_copies_that_are_alike() -> None:
    quorum = quorum_of("auto", 1, 3)
    alike = copies("000", "000", "000")
    good = {child: alike[child] for child in (0, 1)}

    assert certain(good, False, quorum) == {0, 1}
    assert certain(good, True, quorum) == NO_COPY
    assert certain({0: alike[0]}, False, quorum) == NO_COPY
    assert certain(copies("000", "000", "000", sizes=(1, 2, 1)), False, quorum) == NO_COPY


def test_objects_with_different_gfids_or_types_are_no_copies_of_each_other() -> None:
    assert conflict([iatt(), iatt(5)]) == ""
    assert "gfids" in conflict([iatt(), iatt(gfid=OTHER)])
    assert "types" in conflict([iatt(), iatt(kind=stat.S_IFIFO)])


@pytest.mark.parametrize(
    ("marks", "majority", "sources"),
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
def test_a_copy_is_right_if_no_copy_blames_it_or_if_the_blaming_copies_are_outvoted(
    marks: tuple[str, ...], majority: int | None, sources: set[int]
) -> None:
    found = direction(copies(*marks), Kind.DATA, majority)

    assert found.sources == sources
    assert found.split is (not sources)


def all_marks(children: int) -> Iterator[tuple[str, ...]]:
    rows = ["".join(row) for row in product("01", repeat=children)]
    yield from product(rows, repeat=children)


@pytest.mark.parametrize(("children", "majority"), [(2, None), (3, None), (3, 2)])
def test_each_copy_is_source_or_sink_and_no_source_is_blamed_by_an_unblamed_copy(
    children: int, majority: int | None
) -> None:
    for marks in all_marks(children):
        found = direction(copies(*marks), Kind.DATA, majority)
        unblamed = {j for j in range(children) if not any(marks[i][j] == "1" for i in range(children))}

        assert found.sources | found.sinks == set(range(children))
        assert not found.sources & found.sinks
        assert unblamed <= found.sources
        assert not any(marks[one][source] == "1" for one in unblamed for source in found.sources)


@pytest.mark.parametrize(("children", "majority"), [(2, None), (3, None), (3, 2)])
def test_the_order_of_the_children_does_not_decide_which_copy_is_right(children: int, majority: int | None) -> None:
    """symmetric-replicas: no brick is special."""
    for marks in all_marks(children):
        found = direction(copies(*marks), Kind.DATA, majority)
        for order in permutations(range(children)):
            moved = ["".join(marks[i][j] for j in order) for i in order]
            again = direction(copies(*moved), Kind.DATA, majority)
            assert {order[child] for child in again.sources} == found.sources


def test_of_unblamed_files_the_largest_is_best_then_the_one_that_saw_most_changes() -> None:
    assert best_file(copies("00", "00", sizes=(1, 2)), {0, 1}) == 1
    assert best_file(copies("00", "00", sizes=(2, 2), dirty="01"), {0, 1}) == 1
    assert best_file(copies("00", "00", sizes=(2, 2)), {0, 1}) == 0


def moves(*marks: str) -> dict[int, Copy]:
    """The copies of an object. Each string is one copy's marks: 1 for each child that missed the last move."""
    return {
        child: Copy(iatt(), Changelog([(0, int(count), 0) for count in counts])) for child, counts in enumerate(marks)
    }


def test_if_no_copy_is_known_to_be_right_a_name_that_one_copy_has_is_kept() -> None:
    assert standing({1: iatt()}, {FILE: {1: moves("00", "00")[1]}}, {0, 1}, None) == (FILE, only(1))


def test_an_object_that_was_moved_to_another_name_is_not_kept_at_the_old_one() -> None:
    assert standing({1: iatt()}, {FILE: moves("01", "00")}, {0, 1}, None) == (None, only(0))


def test_of_two_objects_at_one_name_more_copies_decide_and_of_equally_many_the_first() -> None:
    found = {0: iatt(), 1: iatt(gfid=OTHER), 2: iatt(gfid=OTHER)}
    marks = moves("000", "000", "000")
    each = {FILE: {0: marks[0]}, OTHER: {1: marks[1], 2: marks[2]}}

    assert standing(found, each, {0, 1, 2}, 2) == (OTHER, only(1, 2))
    del found[2], each[OTHER][2]
    assert standing(found, each, {0, 1}, None) == (FILE, only(0))
