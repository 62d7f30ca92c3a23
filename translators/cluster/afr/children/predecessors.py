"""The disks that had a place in this mirror before, and were replaced: each root bears their ids.

Two disks are known to belong together by the ids of the copies of their time (see `identities`). Once every copy of a
mirror has been replaced, its first disks share no id with those of today. One that is put in again would look like the
disk of another mirror, and its old files might be taken for the right ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from .identities import ID_BYTES, NO_ID, REPLACED, Identities

KEPT_MAX = 32
"""So many ids are kept, the latest ones: an extended attribute has little room."""

Predecessors = Mapping[int, tuple[bytes, ...]]
"""By child, the ids of the disks that were replaced, the latest last."""


def read(value: object) -> tuple[bytes, ...]:
    """Empty if the value is missing, or of another form."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % ID_BYTES:
        return ()
    ids = [bytes(value[at : at + ID_BYTES]) for at in range(0, len(value), ID_BYTES)]
    return tuple(each for each in ids if each != NO_ID)


def packed(known: Iterable[tuple[bytes, ...]], replaced: bytes, here: Collection[bytes]) -> bytes:
    """The value for each root when one more disk is `replaced`: its id, or `NO_ID`. `known` are the lists of the copies
    that stay; `here` are the ids of today."""
    ids = dict.fromkeys(each for ids in (*known, (replaced,)) for each in ids if each != NO_ID and each not in here)
    return b"".join(tuple(ids)[-KEPT_MAX:]) or NO_ID


def replaced_before(
    identities: Identities, predecessors: Predecessors, earlier: Mapping[bytes, tuple[bytes, ...]] | None = None
) -> dict[int, str]:
    """The children that another copy remembers as replaced, each with the reason. `earlier`: by their ids, what copies
    have told that may be away now. If two disks say this of each other, the mirror went on with each of them alone, and
    only a person can decide."""
    own = {child: identity.own for child, identity in identities.items() if identity is not None}
    told = {**(earlier or {}), **{own[child]: predecessors.get(child, ()) for child in own}}
    return {
        child: REPLACED
        for child in own
        for witness, its in told.items()
        if own[child] in its and witness not in predecessors.get(child, ())
    }
