"""Simulated clusters, and seeded runs of them."""

from volgraph.testing.simulation.history import History
from volgraph.testing.simulation.plan import Tree, afr, brick, draw_faults, draw_workload, unify
from volgraph.testing.simulation.simulate import simulate

TREES = {
    "mirror of two": afr("mirror", brick("a"), brick("b")),
    "mirror of three": afr("mirror", brick("a"), brick("b"), brick("c")),
    "mirror of three without patience": afr("mirror", brick("a"), brick("b"), brick("c"), laggard_timeout=2.0),
    "strict mirror of three": afr("mirror", brick("a"), brick("b"), brick("c"), strict=True),
    "mirror of three with two copies": afr("mirror", brick("a"), brick("b"), brick("c"), replicate="*:2"),
    "tree of four": afr("top", afr("left", brick("a"), brick("b")), afr("right", brick("c"), brick("d"))),
    "unify over mirrors": unify(
        "one",
        afr("left", brick("a"), brick("b")),
        afr("right", brick("c"), brick("d")),
        namespace=afr("names", brick("e"), brick("f")),
    ),
    "mirror of unifies": afr(
        "mirror",
        unify("u", brick("a"), brick("b"), namespace=brick("n")),
        unify("v", brick("c"), brick("d"), namespace=brick("m")),
    ),
}


def simulate_seed(tree: Tree, seed: int, backend: str = "asyncio", count: int = 6) -> History:
    """Simulate the workload and the `count` faults that `seed` determines."""
    return simulate(tree, draw_workload(seed), draw_faults(seed, tree, count=count), seed, backend)
