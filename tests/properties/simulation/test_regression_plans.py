"""Regressions that long simulations found, each as its smallest plan."""

import pytest

from tests.support.rules import blame_plan
from volgraph.testing import History, Tree, brick, simulate, unify
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import Do, Fault, Go, Step

PAIRS = blame_plan("top", blame_plan("left", brick("a"), brick("b")), blame_plan("right", brick("c"), brick("d")))
POOL = unify(
    "one",
    blame_plan("left", brick("a"), brick("b")),
    blame_plan("right", brick("c"), brick("d")),
    namespace=blame_plan("names", brick("e"), brick("f")),
)

type Plan = tuple[Tree, list[list[Step]], list[Fault], int]

PLANS: dict[str, Plan] = {
    "outer heal reaches a pair before it has healed its power loss": (
        PAIRS,
        [[], [Step(20.15, Do.WRITE, b"x", 1), Step(1.895, Do.READ, b"z", 2)]],
        [
            Fault(16.035, Go.BLACK_HOLE, "b", client=1),
            Fault(23.073, Go.KILL, "c", keep="synced"),
            Fault(36.898, Go.RESTART, "c"),
            Fault(38.129, Go.SICK, "d", every=3, code=5),
            Fault(61.287, Go.CUT, "d", client=1),
        ],
        1132,
    ),
    "suspect pair acknowledges a rename during a heal": (
        PAIRS,
        [
            [Step(44.747, Do.CREATE, b"y")],
            [
                Step(0.0, Do.CREATE, b"y"),
                Step(1.654, Do.READ, b"y", 1),
                Step(31.005, Do.RENAME, b"y", target=b"z"),
            ],
        ],
        [
            Fault(29.091, Go.KILL, "a", keep="subset"),
            Fault(30.971, Go.RESTART, "a"),
            Fault(31.544, Go.BLACK_HOLE, "c", client=1),
        ],
        1041,
    ),
    "failed write is read, then the other replica reaches the same size": (
        PAIRS,
        [
            [Step(9.157, Do.READ, b"y", 1), Step(0.472, Do.WRITE, b"y")],
            [Step(0.0, Do.CREATE, b"y"), Step(21.477, Do.WRITE, b"y", 1), Step(4.507, Do.READ, b"y")],
        ],
        [Fault(6.825, Go.SICK, "a", every=9, code=5)],
        1136,
    ),
    "replica extended by a failed write is trusted, then loses power": (
        PAIRS,
        [
            [Step(59.108, Do.READ, b"x", 2)],
            [
                Step(0.0, Do.CREATE, b"y"),
                Step(2.132, Do.WRITE, b"y", 2),
                Step(1.911, Do.CREATE, b"z"),
                Step(3.328, Do.WRITE, b"z", 2),
            ],
        ],
        [
            Fault(6.919, Go.FULL, "a"),
            Fault(42.252, Go.KILL, "d", keep="torn"),
            Fault(42.686, Go.RESTART, "d"),
            Fault(67.287, Go.KILL, "b", keep="torn"),
        ],
        6023,
    ),
    "short write on the only online replica": (
        blame_plan("mirror", brick("a"), brick("b")),
        [
            [
                Step(19.426, Do.CREATE, b"x"),
                Step(1.522, Do.READ, b"y", 2),
                Step(7.833, Do.CREATE, b"z"),
                Step(14.474, Do.WRITE, b"z", 1),
                Step(2.267, Do.READ, b"x", 1),
                Step(3.153, Do.WRITE, b"x", 2),
            ]
        ],
        [Fault(2.774, Go.KILL, "b", keep="subset"), Fault(13.187, Go.SICK, "a", every=4)],
        6208,
    ),
    "unsynced rename is lost on the holder but not in the namespace": (
        POOL,
        [[], [Step(0.0, Do.CREATE, b"y"), Step(1.346, Do.RENAME, b"y", target=b"z")]],
        [Fault(36.773, Go.KILL, "a", keep="prefix"), Fault(99.046, Go.KILL, "b", keep="subset")],
        2024,
    ),
    "file is replaced while a replica that lost its tail is offline": (
        blame_plan("mirror", brick("a"), brick("b"), brick("c"), strict=True),
        [
            [
                Step(1.159, Do.WRITE, b"y"),
                Step(31.691, Do.RENAME, b"y", target=b"z"),
                Step(15.796, Do.CREATE, b"y"),
                Step(13.553, Do.RENAME, b"y", target=b"z"),
            ],
            [Step(0.0, Do.CREATE, b"y")],
        ],
        [Fault(61.045, Go.KILL, "c", keep="synced")],
        1166,
    ),
    "successive power losses in a pair drop an unjournaled rename": (
        PAIRS,
        [
            [
                Step(0.0, Do.CREATE, b"x"),
                Step(2.032, Do.WRITE, b"x", 2),
                Step(7.885, Do.RENAME, b"x", target=b"y"),
                Step(5.07, Do.CREATE, b"z"),
                Step(31.312, Do.RENAME, b"z", target=b"y"),
                Step(3.224, Do.CREATE, b"z"),
            ]
        ],
        [Fault(47.264, Go.KILL, "d", keep="torn"), Fault(75.165, Go.KILL, "c", keep="prefix")],
        1199,
    ),
    "healed file is replaced while its replica is without power": (
        blame_plan(
            "top",
            blame_plan("left", brick("a"), brick("b"), strict=True),
            blame_plan("right", brick("c"), brick("d"), strict=True),
            strict=True,
        ),
        [
            [Step(16.851, Do.WRITE, b"z", 2)],
            [
                Step(5.577, Do.CREATE, b"y"),
                Step(4.356, Do.CREATE, b"z"),
                Step(5.178, Do.WRITE, b"y", 1),
                Step(21.392, Do.RENAME, b"y", target=b"z"),
            ],
        ],
        [
            Fault(9.844, Go.FULL, "d"),
            Fault(21.467, Go.ROOM, "d"),
            Fault(26.241, Go.CLIENT_KILL, "a", client=1, seconds=9.463),
            Fault(52.061, Go.KILL, "d", keep="synced"),
        ],
        306,
    ),
}


def run(what: str) -> History:
    tree, workload, faults, seed = PLANS[what]
    return simulate(tree, workload, faults, seed)


@pytest.mark.parametrize("what", PLANS)
def test_regression_plan_violates_no_invariant(what: str) -> None:
    assert not failure_report(run(what))


@pytest.mark.usefixtures("no_generation_updates")
def test_file_keeps_new_name_after_holder_loses_rename() -> None:
    history = run("unsynced rename is lost on the holder but not in the namespace")

    assert {path for name in "ab" for path in history.images[name]} == {"/", "/y"}
    assert {path for name in "ef" for path in history.images[name]} == {"/", "/z"}
    at_the_end = [event for event in history.events if event.client == "healer"]
    assert all(event.error == ("" if event.name == b"z" else "ENOENT") for event in at_the_end), str(history)
