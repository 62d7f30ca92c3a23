"""Cluster topologies, each with a check of the contents of its bricks."""

from collections.abc import Callable, Mapping
from pathlib import Path

import attrs

from tests.support.rules import blame_mirror
from tests.support.scenarios.brick_contents import (
    Contents,
    contents,
    differences,
    entries,
    pending_heals,
    union_of,
    without_gfids,
)
from volgraph.graph import Translator
from volgraph.translators import Afr, Unify

type Bricks = Mapping[str, Translator]
type Check = Callable[[Path, Contents], list[str]]


@attrs.frozen
class Topology:
    """A topology. `violations(directory, expected)` compares its bricks with each other and with the expected tree."""

    bricks: tuple[str, ...]
    build: Callable[[Bricks], Translator]
    violations: Check


def mirror(bricks: Bricks) -> Translator:
    return blame_mirror("mirror", [bricks["a"], bricks["b"]])


def recommended(bricks: Bricks) -> Translator:
    return Afr.recommended("mirror", [bricks[name] for name in "abc"])


def binary_tree(bricks: Bricks) -> Translator:
    left, right = blame_mirror("left", [bricks["a"], bricks["b"]]), blame_mirror("right", [bricks["c"], bricks["d"]])
    return blame_mirror("everywhere", [left, right])


def unify_over_mirrors(bricks: Bricks) -> Translator:
    first, second = (
        blame_mirror("first", [bricks["a"], bricks["b"]]),
        blame_mirror("second", [bricks["c"], bricks["d"]]),
    )
    return Unify("all", [first, second], namespace=blame_mirror("names", [bricks["m"], bricks["n"]]))


def mirror_of_unifies(bricks: Bricks) -> Translator:
    left = Unify("left", [bricks["a"], bricks["b"]], namespace=bricks["m"])
    right = Unify("right", [bricks["c"], bricks["d"]], namespace=bricks["n"])
    return blame_mirror("mirror", [left, right])


# --- what must be equal ------------------------------------------------------------------------------------------


def full_replicas(names: str) -> Check:
    """Return a check that each of these bricks holds the whole tree."""

    def violations(directory: Path, expected: Contents) -> list[str]:
        first, *others = (contents(directory / name) for name in names)
        found = differences(without_gfids(first), expected)
        for other in others:
            found += differences(first, other)
        return found + _pending(directory, names)

    return violations


def check_unify_over_mirrors(directory: Path, expected: Contents) -> list[str]:
    found: list[str] = []
    for one, other in ("ab", "cd", "mn"):
        found += differences(contents(directory / one), contents(directory / other))
    found += _check_unify(directory, "ac", "m", expected)
    return found + _pending(directory, "abcdmn")


def check_mirror_of_unifies(directory: Path, expected: Contents) -> list[str]:
    found = _check_unify(directory, "ab", "m", expected) + _check_unify(directory, "cd", "n", expected)
    left, right = (union_of(directory / name for name in names)[0] for names in ("ab", "cd"))
    return found + differences(left, right) + _pending(directory, "abcdmn")


def _check_unify(directory: Path, storage: str, namespace: str, expected: Contents) -> list[str]:
    """Check that each file is on one brick and each directory on all.

    The namespace must have every entry, and the attributes of directories.
    """
    whole, found = union_of(directory / name for name in storage)
    names = contents(directory / namespace)
    found += differences(entries(whole, xattrs=False), entries(names, xattrs=False))
    for path, each in names.items():
        if each.kind == "directory":
            whole[path] = each
        elif each.kind == "file" and not each.contents.startswith("0 "):
            found.append(f"{path!r}: not empty in the namespace")
    return found + differences(without_gfids(whole), expected)


def _pending(directory: Path, names: str) -> list[str]:
    return [line for name in names for line in pending_heals(directory / name)]


TOPOLOGIES = {
    "mirror": Topology(tuple("ab"), mirror, full_replicas("ab")),
    "recommended": Topology(tuple("abc"), recommended, full_replicas("abc")),
    "binary tree": Topology(tuple("abcd"), binary_tree, full_replicas("abcd")),
    "unify over mirrors": Topology(tuple("abcdmn"), unify_over_mirrors, check_unify_over_mirrors),
    "mirror of unifies": Topology(tuple("abcdmn"), mirror_of_unifies, check_mirror_of_unifies),
}
