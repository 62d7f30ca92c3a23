"""The checks accept what the guarantees allow, and report each kind of bad history."""

import pytest

from tests.support.partitions.availability import judge_failures, measure
from tests.support.partitions.checks import check, check_bricks
from tests.support.partitions.history import OK, History, Op, Recorder
from tests.support.partitions.workloads import INITIAL_FILES, catalog_line, counter_value
from volgraph.testing.simulation.progress import Downtime, Exemption

OLD = INITIAL_FILES["/register"]


def ok(kind, value=None, result=None, client="x"):
    return {"client": client, "kind": kind, "value": value, "outcome": OK, "result": result}


def failed(kind, value=None, error="ENOTCONN", client="x"):
    return {"client": client, "kind": kind, "value": value, "outcome": error}


def codes(calls, files=(), strict_reads=False, **rules):
    """Check calls that ran one after another, except those that have their own times."""
    ops = [Op(**{"called": start, "returned": start + 0.5, **call}) for start, call in enumerate(calls)]
    return {each.code for each in check(ops, INITIAL_FILES | dict(files), strict_reads=strict_reads, **rules)}


def counter(count):
    return {"/counter": counter_value(count)}


APPENDS = [ok("append", "one\n"), failed("append", "failed\n"), ok("append", "two\n")]
HELD = [ok("acquire", "/m")]
DELIVERED = [ok("deliver", "m")]
CLAIMED = [*DELIVERED, ok("claim", "m:1")]
ABSENT_THEN_LISTED = [ok("probe", "m", False), ok("list", result=["m"])]

ALLOWED = {
    "failed delivery applies late": ([failed("deliver", "m"), *ABSENT_THEN_LISTED], {"/new/m": "m"}),
    "size omits a failed append": ([*APPENDS[:2], ok("size", result=4)], {"/log": "one\nfailed\n"}),
    "failed write is absent": ([failed("write", "1")], {}),
    "failed write applies late": ([failed("write", "1"), ok("write", "2")], {"/register": "1"}),
    "failed increment applies": ([failed("increment", 1), ok("increment", 2)], counter(2)),
    "failed increment is absent": ([failed("increment", 1), ok("increment", 1)], counter(1)),
    "failed append is whole": (APPENDS, {"/log": "one\nfailed\ntwo\n"}),
    "failed append is absent": (APPENDS, {"/log": "one\ntwo\n"}),
    "read starts inside a record": ([*APPENDS, ok("tail", 1, "ne\ntwo\n")], {"/log": "one\ntwo\n"}),
    "concurrent appends swap": ([ok("append", "1\n") | {"returned": 9}, ok("append", "2\n")], {"/log": "2\n1\n"}),
    "failed release applies": ([*HELD, failed("release", "/m"), ok("acquire", "/m", client="y")], {"/m": ""}),
    "failed acquire applies": ([failed("acquire", "/m")], {"/m": ""}),
    "failed claim applies": ([*DELIVERED, failed("claim", "m:1"), ok("list", result=[])], {"/cur/m:1": "m"}),
    "failed claim is absent": ([*DELIVERED, failed("claim", "m:1")], {"/new/m": "m"}),
    "failed delete applies": ([*CLAIMED, failed("delete", "m:1")], {}),
}

FORBIDDEN = [
    ("invented-value", [ok("read", result="1")], {}),
    ("invented-value", [ok("read", result="1"), ok("write", "1")], {"/register": "1"}),
    ("invented-value", [ok("increment", 1)], counter(2)),
    ("invented-value", [ok("fetch", "m:1", "\0")], {}),
    ("not-linearizable", [ok("write", "1"), ok("write", "2")], {"/register": "1"}),
    ("lost-increment", [ok("increment", 1), ok("locked-read", result=0)], counter(1)),
    ("lost-increment", [ok("increment", 1), ok("increment", 1, client="y")], counter(1)),
    ("lost-increment", [ok("increment", 1), ok("increment", 2)], counter(1)),
    ("lost-record", APPENDS, {"/log": "one\n"}),
    ("torn-record", APPENDS, {"/log": "one\ntwo\ned\n"}),
    ("torn-record", APPENDS, {"/log": "one\ntwo\n\0"}),
    ("torn-read", [*APPENDS, ok("tail", 1, "ne\ntwo\ned\n")], {"/log": "one\ntwo\n"}),
    ("torn-read", [*APPENDS, ok("tail", 0, "\0\0\0\0two\n")], {"/log": "one\ntwo\n"}),
    ("duplicate-record", APPENDS, {"/log": "one\nfailed\nfailed\ntwo\n"}),
    ("reordered-record", APPENDS, {"/log": "two\none\n"}),
    ("two-holders", [*HELD, ok("acquire", "/m", client="y"), ok("release", "/m")], {"/m": ""}),
    ("resurrected", [*HELD, failed("acquire", "/m", "EEXIST", "y"), ok("release", "/m")], {"/m": ""}),
    ("lost-mutex", HELD, {}),
    ("lost-message", [*DELIVERED, failed("claim", "m:1")], {}),
    ("duplicate-message", [*CLAIMED, ok("claim", "m:2")], {"/cur/m:2": "m"}),
    ("duplicate-message", CLAIMED, {"/new/m": "m"}),
    ("damaged-message", DELIVERED, {"/new/m": ""}),
    ("resurrected", [*CLAIMED, ok("delete", "m:1")], {"/cur/m:1": "m"}),
]

FORBIDDEN_WITH_STRICT_READS = [
    ("not-linearizable", [ok("write", "1"), ok("read", result=OLD)], {"/register": "1"}),
    ("not-linearizable", [failed("write", "1"), ok("read", result="1"), ok("read", result=OLD)], {}),
    ("reported-missing", [failed("read", error="ENOENT")], {}),
    ("reported-missing", [*DELIVERED, ok("list", result=[])], {"/new/m": "m"}),
    ("reported-missing", [failed("deliver", "m"), ok("probe", "m", True), ok("list", result=[])], {}),
    ("reported-missing", [*DELIVERED, failed("claim", "m:1"), *ABSENT_THEN_LISTED], {"/new/m": "m"}),
    ("stale-entry", [*CLAIMED, ok("probe", "m", True)], {"/cur/m:1": "m"}),
    ("stale-size", [*APPENDS, ok("size", result=4)], {"/log": "one\ntwo\n"}),
    ("stale-size", [*APPENDS[:2], ok("size", result=11)], {"/log": "one\n"}),
    ("stale-size", [*APPENDS[:2], ok("size", result=11), ok("size", result=4)], {"/log": "one\nfailed\n"}),
    ("stale-message", [*CLAIMED, ok("fetch", "m:1", "")], {"/cur/m:1": "m"}),
    ("unreadable", [failed("read", error="EIO")], {}),
]


@pytest.mark.parametrize("case", ALLOWED)
def test_allowed_history_has_no_anomaly(case):
    assert not codes(*ALLOWED[case], strict_reads=True)


@pytest.mark.parametrize(("code", "calls", "files"), FORBIDDEN)
def test_forbidden_history_is_reported(code, calls, files):
    assert codes(calls, files) == {code}


@pytest.mark.parametrize(("code", "calls", "files"), FORBIDDEN_WITH_STRICT_READS)
def test_stale_read_is_reported_only_with_strict_reads(code, calls, files):
    assert not codes(calls, files)
    assert codes(calls, files, strict_reads=True) == {code}


def test_overlapping_outages_allow_eio_but_not_enoent():
    calls = [failed("read", error="EIO"), failed("read", error="ENOENT")]
    assert codes(calls, strict_reads=True, outages_overlap=True) == {"reported-missing"}


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        ({"/f": "1"}, {"/f": "1"}, []),
        ({"/f": "1"}, {"/f": "2"}, ["bricks-differ"]),
        ({}, {"/f": ""}, ["bricks-differ"]),
        ({"/f.conflict-a": ""}, {"/f.conflict-a": ""}, ["conflict-copy"]),
    ],
)
def test_bricks_must_be_equal_and_free_of_conflict_copies(a, b, expected):
    assert [each.code for each in check_bricks({"a": a, "b": b})] == expected


def test_client_counts_as_failing_from_error_until_workload_progresses():
    ops = [
        Op("x", "read", None, 10, 11, "EIO"),
        Op("x", "open", "/log", 12, 13, "EIO"),
        Op("x", "append", None, 14, 15, OK),
        Op("x", "write", None, 19, 20, OK),
        Op("y", "acquire", None, 30, 36, "EEXIST"),
    ]
    periods = {"x": [(0, 10.5), (10.5, 50)], "y": [(0, 50)]}

    assert measure(ops, periods) == (0.1, 0.05, {("read", "EIO"): 1, ("open", "EIO"): 1})


def test_failure_during_majority_loss_does_not_count_as_unavailability():
    ops = [Op("x", "write", None, 9.5, 10.5, "ENOTCONN"), Op("x", "write", None, 19.5, 20.5, "ENOTCONN")]

    assert measure(ops, {"x": [(0, 10), (20, 30)]}) == (0, 0, {})


@pytest.mark.parametrize(
    ("kind", "error", "other", "expected"),
    [
        ("write", "ENOTCONN", Op("x", "offline", "a", 1, 9, OK), None),
        ("write", "ENOTCONN", Op("x", "offline", "a", 1, 10.5, OK), Exemption.NO_MAJORITY),
        ("write", "ENOTCONN", Op("y", "offline", "a", 1, 20, OK), Exemption.OTHER_MAJORITY),
        ("write", "ENOTCONN", Op("killed", "offline", "a", 1), None),
        ("read", "ENOTCONN", Op("y", "offline", "a", 1, 20, OK), None),
        ("read", "EIO", Op("x", "offline", "a", 1, 9, OK), Exemption.NO_SOURCE),
        ("increment", "EBADFD", Op("x", "offline", "a", 1, 7, OK), None),
        ("increment", "EBADFD", Op("x", "offline", "a", 1, 9, OK), Exemption.NO_MAJORITY),
    ],
)
def test_call_that_loses_one_replica_may_fail_only_with_an_exemption(kind, error, other, expected):
    call = Op("x", kind, None, 10, 12, error)
    ops = [other, Op("x", "locked-read", None, 8, 9.5, OK), call]

    assert list(judge_failures(ops, [Downtime("x", "b", 11, 20)])) == [(call, expected)]


def test_call_is_recorded_before_it_returns(tmp_path):
    record, history = Recorder(tmp_path / "x.jsonl", "x"), History(tmp_path)
    with pytest.raises(FileNotFoundError), record("read"):
        assert not history.read()
        assert [op.outcome for op in history.ops] == [None]
        (tmp_path / "missing").read_bytes()
    assert history.read() == history.ops
    assert [op.outcome for op in history.ops] == ["ENOENT"]


FIRST, SECOND = [1, 32], [2, 32]
REPLACED = [ok("publish", ["n", FIRST]), ok("publish", ["n", SECOND])]


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([ok("inspect", result=[["n", SECOND], ["n", True], ["other", False]])], set()),
        ([failed("publish", ["n", False]), ok("inspect", result=[["n", False], ["n", SECOND]])], set()),
        ([ok("inspect", result=[["n", FIRST]])], {"stale-entry"}),
        ([ok("inspect", result=[["n", False]])], {"stale-entry"}),
        ([ok("inspect", result=[["other", True]])], {"stale-entry"}),
        ([ok("publish", ["n", False])], {"stale-entry"}),
        ([ok("held-read", 1, catalog_line(1)), failed("held-read", 1, "ESTALE")], set()),
        ([ok("held-read", 1, catalog_line(2))], {"wrong-file"}),
    ],
)
def test_catalog_check_allows_only_the_last_version(later, expected):
    assert codes([*REPLACED, *later], {"/catalog/n": catalog_line(2)}) == expected


def test_spool_check_allows_one_creator_of_a_name():
    created = [ok("create", ["/f", "one"]), failed("create", ["/f", "two"])]

    assert codes(created, {"/f": "one"}) == set()
    assert codes(created) == codes([*created, ok("create", ["/f", "two"])], {"/f": "two"}) == {"lost-create"}
