"""Guards against clients whose specs list different replicas.

Every client registers the replicas it knows with each server. This protects two operations:

- Adding a replica. Changes by a client that does not know the new replica would not be recorded as missed there, so it
  would serve stale files. It is accepted only once all clients have registered it.
- Removing a replica. One that an old spec omits looks lost. If it were removed while other clients use it, it would be
  rejected along with their latest changes. Removal is refused while another client knows it.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Collection, Iterator

from volgraph.graph import ROOT_LOC, Translator, children_first, fail
from volgraph.graph.keys import CLIENTS_KEY, KNOWING_KEY, NOT_KNOWING_KEY
from volgraph.graph.translator import FIRST_RELEASE

from ..replica_set import ReplicaSet
from .identities import NO_ID, Identity

log = logging.getLogger("volgraph.afr")


def questions(afr: ReplicaSet, child: int, identity: Identity | None) -> Iterator[str]:
    """Yield the getxattr keys that register this client's replicas with the server of a child."""
    if identity is not None and any(node.remote for node in children_first(afr.children[child])):
        for copy in range(len(afr.children)):
            if identity.at(copy) == NO_ID:
                yield _question(afr, copy)  # on its own, the only form that older servers understand
        yield NOT_KNOWING_KEY + " ".join(afr.copies.keys.pending[: len(afr.children)])


async def require_known_to_all(afr: ReplicaSet, others: Collection[int], new: int) -> None:
    """Raise EBUSY if another client uses one of `others` and has not registered the `new` replica."""
    for number in sorted(others):
        node, name = afr.children[number], afr.copies.name_of(new)
        count = await _number(afr, node, _question(afr, new))
        if count is None:  # an older server
            count = await _number(afr, node, CLIENTS_KEY)
        if count:  # None for a local disk, which has one owner process that all others go through
            programs = "another program uses" if count == 1 else f"{count} other programs use"
            raise fail(
                errno.EBUSY,
                f"{programs} {node.name} and may not know {name}: end all programs that were started with a spec "
                f"without {name}, on all machines, and type this again",
            )


def warn_of_first_release(afr: ReplicaSet, others: Collection[int]) -> None:
    """Before adding or replacing a replica, warn about first-release servers, which do not track client specs."""
    unseen = "it cannot tell whether a program has the old spec. End all such, then: heal --verify"
    for node in (afr.children[number] for number in sorted(others)):
        if any(FIRST_RELEASE in getattr(each, "health", "") for each in children_first(node)):
            log.warning("%s: %s is %s: %s", afr.name, node.name, FIRST_RELEASE, unseen)


async def require_known_to_none(afr: ReplicaSet, others: Collection[int], copy: int) -> None:
    """Raise EBUSY if another client has a replica in its spec that this spec omits."""
    for number in sorted(others):
        name = afr.copies.name_of(copy)
        if await others_that_know(afr, number, copy):
            raise fail(
                errno.EBUSY,
                f"{name} is in use: another program has it in its spec. This spec may be old: get the present one. If "
                f"{name} is to go, first end all programs that were started with a spec that has it",
            )


async def others_that_know(afr: ReplicaSet, child: int, copy: int) -> int:
    """Return how many other clients use the child and have the replica in their specs."""
    return await _number(afr, afr.children[child], KNOWING_KEY + afr.copies.keys.pending[copy]) or 0


def _question(afr: ReplicaSet, copy: int) -> str:
    return NOT_KNOWING_KEY + afr.copies.keys.pending[copy]


async def _number(afr: ReplicaSet, node: Translator, key: str) -> int | None:
    """Read a count from a server. Return None if no server answers this key."""
    try:
        told = bytes((await node.getxattr(afr.copies.own_call(), ROOT_LOC, key)).values.get(key, b""))
    except OSError:
        return None
    return int(told[:9]) if told.isdigit() else None
