"""The stacks that histories run on. Every brick and every inner node is a server."""

from tests.support.rules import blame_plan
from volgraph.testing import Tree, brick, served


def mirror(name: str, *children: Tree) -> Tree:
    """An afr under the blame rules. Its quorum keeps a pair available when either replica is offline."""
    return blame_plan(name, *children, quorum="auto" if len(children) > 2 else "none")


def tiered(depth: int, name: str = "n", full: bool = True) -> Tree:
    """A binary tree with `depth` levels of mirrors. Unless it is `full`, each second child is a brick."""
    if not depth:
        return brick(name)
    first, second = tiered(depth - 1, f"{name}0", full), tiered(depth - 1 if full else 0, f"{name}1")
    return mirror(name, served(first), served(second))


STACKS = {
    "two": mirror("n", *map(brick, "ab")),
    "three": mirror("n", *map(brick, "abc")),
    "tiered": tiered(2),
    "depth-3": tiered(3),
    "depth-4": tiered(4, full=False),
}
