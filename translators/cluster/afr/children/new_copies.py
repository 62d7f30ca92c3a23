"""Copies that one program knows from its spec, and another one does not, as its spec is older or newer.

Every program tells each server which copies it knows. There are two cases:

- A new copy has never belonged to the mirror. What a program changes that does not know it would not be on record as
  missed there, and the new copy would serve old files. So it is accepted only once all programs have said to know it.
- A copy that an old spec leaves out looks as if it were lost. If it was forgotten, though programs use it, it would be
  kept out, with their latest changes. So that is refused as long as another program knows it.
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
    """What to ask a child with this identity, to tell its server which copies this program knows."""
    if identity is not None and any(node.remote for node in children_first(afr.children[child])):
        for copy in range(len(afr.children)):
            if identity.at(copy) == NO_ID:
                yield _question(afr, copy)  # alone, as older servers know no other question
        yield NOT_KNOWING_KEY + " ".join(afr.copies.keys.pending[: len(afr.children)])


async def require_known_to_all(afr: ReplicaSet, others: Collection[int], new: int) -> None:
    """EBUSY: another program uses a copy, and has not said that it knows the `new` one."""
    for number in sorted(others):
        node, name = afr.children[number], afr.copies.name_of(new)
        count = await _number(afr, node, _question(afr, new))
        if count is None:  # an older server
            count = await _number(afr, node, CLIENTS_KEY)
        if count:  # None: a local disk has one program at a time, and the others go through it
            programs = "another program uses" if count == 1 else f"{count} other programs use"
            raise fail(
                errno.EBUSY,
                f"{programs} {node.name} and may not know {name}: end all programs that were started with a spec "
                f"without {name}, on all machines, and type this again",
            )


def warn_of_first_release(afr: ReplicaSet, others: Collection[int]) -> None:
    """Before a copy is added or replaced: such servers do not know the specs of their clients."""
    unseen = "it cannot tell whether a program has the old spec. End all such, then: heal --verify"
    for node in (afr.children[number] for number in sorted(others)):
        if any(FIRST_RELEASE in getattr(each, "health", "") for each in children_first(node)):
            log.warning("%s: %s is %s: %s", afr.name, node.name, FIRST_RELEASE, unseen)


async def require_known_to_none(afr: ReplicaSet, others: Collection[int], copy: int) -> None:
    """EBUSY: the spec leaves a copy out, and another program has it in its own."""
    for number in sorted(others):
        name = afr.copies.name_of(copy)
        if await others_that_know(afr, number, copy):
            raise fail(
                errno.EBUSY,
                f"{name} is in use: another program has it in its spec. This spec may be old: get the present one. If "
                f"{name} is to go, first end all programs that were started with a spec that has it",
            )


async def others_that_know(afr: ReplicaSet, child: int, copy: int) -> int:
    """How many other programs use a child, and have the copy in their specs."""
    return await _number(afr, afr.children[child], KNOWING_KEY + afr.copies.keys.pending[copy]) or 0


def _question(afr: ReplicaSet, copy: int) -> str:
    return NOT_KNOWING_KEY + afr.copies.keys.pending[copy]


async def _number(afr: ReplicaSet, node: Translator, key: str) -> int | None:
    """None: no server answers this."""
    try:
        told = bytes((await node.getxattr(afr.copies.own_call(), ROOT_LOC, key)).values.get(key, b""))
    except OSError:
        return None
    return int(told[:9]) if told.isdigit() else None
