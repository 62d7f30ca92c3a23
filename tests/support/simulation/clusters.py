"""Simulated clusters, and seeded runs of them."""

from tests.support.rules import blame_plan
from volgraph.testing.simulation.history import History
from volgraph.testing.simulation.plan import Tree, brick, draw_faults, draw_workload, unify
from volgraph.testing.simulation.simulate import simulate

TREES = {
    "mirror of two": blame_plan("mirror", brick("a"), brick("b")),
    "mirror of three": blame_plan("mirror", brick("a"), brick("b"), brick("c")),
    "mirror of three without patience": blame_plan("mirror", brick("a"), brick("b"), brick("c"), laggard_timeout=2.0),
    "strict mirror of three": blame_plan("mirror", brick("a"), brick("b"), brick("c"), strict=True),
    "mirror of three with two copies": blame_plan("mirror", brick("a"), brick("b"), brick("c"), replicate="*:2"),
    "tree of four": blame_plan(
        "top", blame_plan("left", brick("a"), brick("b")), blame_plan("right", brick("c"), brick("d"))
    ),
    "unify over mirrors": unify(
        "one",
        blame_plan("left", brick("a"), brick("b")),
        blame_plan("right", brick("c"), brick("d")),
        namespace=blame_plan("names", brick("e"), brick("f")),
    ),
    "mirror of unifies": blame_plan(
        "mirror",
        unify("u", brick("a"), brick("b"), namespace=brick("n")),
        unify("v", brick("c"), brick("d"), namespace=brick("m")),
    ),
}


def simulate_seed(tree: Tree, seed: int, backend: str = "asyncio", count: int = 6) -> History:
    """Simulate the workload and the `count` faults that `seed` determines."""
    return simulate(tree, draw_workload(seed), draw_faults(seed, tree, count=count), seed, backend)
