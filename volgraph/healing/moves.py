"""Migrating files between the children of a `cluster/unify`."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State

from ..attaching import owner_of

if TYPE_CHECKING:
    from volgraph.translators import Unify
    from volgraph.translators.cluster.unify.moved import Moved

    Progress = Callable[[Moved], object]


async def drain(graph: Graph, name: str, progress: Progress = lambda moved: None) -> Moved:
    """Move all files off a child, and stop placing new files on it.

    Raise EINVAL if no unify has this child, and EBUSY if a migration is already running.
    """
    if (owner := owner_of(graph)) is not None:
        return await owner.drain(name, progress)
    return await _with_child(graph, name).drain(name, progress)


async def undo_drain(graph: Graph, name: str) -> None:
    """Resume placing new files on a child."""
    if (owner := owner_of(graph)) is not None:
        await owner.undo_drain(name)
    else:
        await _with_child(graph, name).undo_drain(name)


async def balance(graph: Graph, progress: Progress = lambda moved: None, fewer_copies: bool = False) -> Moved:
    """Move files from fuller to emptier children in every unify. Raise EINVAL if there is no unify.

    With `fewer_copies`, files may also move to children that keep fewer replicas.
    """
    from volgraph.translators.cluster.unify.moved import Moved

    if (owner := owner_of(graph)) is not None:
        return await owner.balance(progress, fewer_copies)
    moved = Moved()
    for unify in _unifies(graph):
        if unify.state is State.UP:
            moved = await unify.balance(progress, moved, fewer_copies)
    return moved


def _unifies(graph: Graph) -> list[Unify]:
    from volgraph.translators import Unify

    found = graph.find(Unify)
    if not found:
        text = "the volume has no cluster/unify. If its server has one, run the command there, with the server's spec"
        raise OSError(errno.EINVAL, text)
    return found


def _with_child(graph: Graph, name: str) -> Unify:
    unifies = _unifies(graph)
    names = sorted(child.name for unify in unifies for child in unify.children)
    for unify in unifies:
        if any(child.name == name for child in unify.children):
            return unify
    raise OSError(errno.EINVAL, f"no cluster/unify has a child '{name}': write one of {', '.join(names)}")
