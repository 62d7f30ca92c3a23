"""The UUIDs of replaced disks, stored on every brick root.

Two disks are known to belong together by the member lists of their time. Once every replica of a mirror has been
replaced, the original disks share no UUID with the current ones. Without this list, an original disk that reappears
would look like that of another mirror, and its old files might be taken for the right ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from .identities import ID_BYTES, NO_ID, REPLACED, Identities

KEPT_MAX = 32
"""The maximum number of UUIDs, limited by xattr space. The oldest are dropped first."""

Predecessors = Mapping[int, tuple[bytes, ...]]
"""By child, the UUIDs of replaced disks, newest last."""


def read(value: object) -> tuple[bytes, ...]:
    """Decode the list. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % ID_BYTES:
        return ()
    ids = [bytes(value[at : at + ID_BYTES]) for at in range(0, len(value), ID_BYTES)]
    return tuple(each for each in ids if each != NO_ID)


def packed(known: Iterable[tuple[bytes, ...]], replaced: bytes, here: Collection[bytes]) -> bytes:
    """Encode the list for each root after adding `replaced`, which may be `NO_ID`.

    `known` are the lists of the remaining replicas. `here` are the current UUIDs, which are left out.
    """
    ids = dict.fromkeys(each for ids in (*known, (replaced,)) for each in ids if each != NO_ID and each not in here)
    return b"".join(tuple(ids)[-KEPT_MAX:]) or NO_ID


def replaced_before(
    identities: Identities, predecessors: Predecessors, earlier: Mapping[bytes, tuple[bytes, ...]] | None = None
) -> dict[int, str]:
    """Return the children that another replica lists as replaced, each with the reason.

    `earlier` holds, by UUID, the lists of replicas that may now be offline. Two disks that list each other are not
    returned: the mirror continued on each separately, and only the operator can decide.
    """
    own = {child: identity.own for child, identity in identities.items() if identity is not None}
    told = {**(earlier or {}), **{own[child]: predecessors.get(child, ()) for child in own}}
    return {
        child: REPLACED
        for child in own
        for witness, its in told.items()
        if own[child] in its and witness not in predecessors.get(child, ())
    }
