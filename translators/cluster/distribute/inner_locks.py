"""Track the inode locks of callers, such as a mirror above, to release each on the child that granted it.

A lock does not migrate with its file. One left on the old child would block the rebalance forever, as a GlusterFS brick
does not remove a locked file.
"""

from __future__ import annotations

from typing import TypeAlias

from volgraph.graph import Acknowledged, Call, Flock, Gfid, Loc, LockCommand, Translator
from volgraph.graph.lazy_attrs import define, field

from .copies import ABSENT

Owner: TypeAlias = tuple[str, bytes, str, Gfid]
"""Client, lock owner, domain and gfid."""
Taken: TypeAlias = tuple[Translator, int, int]
"""The child, and the start and the length of the range."""


@define(eq=False)
class InnerLocks:
    _taken: dict[Owner, list[Taken]] = field(factory=dict)

    async def take(
        self, child: Translator, call: Call, domain: str, at: Loc, command: LockCommand, flock: Flock
    ) -> Acknowledged:
        """Take a lock on `child`. It is recorded before it is granted, as an unlock may cancel a pending request."""
        owner, taken = (call.client, call.lk_owner, domain, at.gfid), (child, flock.start, flock.length)
        self._taken.setdefault(owner, []).append(taken)
        try:
            return await child.inodelk(call, domain, at, command, flock)
        except OSError:
            if taken in (left := self._taken.get(owner, [])):
                left.remove(taken)
                self._keep(owner, left)
            raise

    async def give_back(self, call: Call, domain: str, at: Loc, command: LockCommand, flock: Flock) -> bool:
        """Release locks on the children that granted them. Return False if none is recorded for this owner."""
        owner = call.client, call.lk_owner, domain, at.gfid
        held = self._taken.get(owner, [])
        covered = [each for each in held if _covers(flock, *each[1:])]
        self._keep(owner, [each for each in held if each not in covered])
        errors = list[OSError]()
        for child in dict.fromkeys(child for child, _, _ in covered or held):
            try:
                await child.inodelk(call, domain, at, command, flock)
            except OSError as error:
                errors += [] if error.errno in ABSENT else [error]  # if absent, the lock went with the file
        if errors:
            raise errors[0]
        return bool(held)

    def disconnected(self, client: str) -> None:
        self._taken = {owner: taken for owner, taken in self._taken.items() if owner[0] != client}

    def _keep(self, owner: Owner, taken: list[Taken]) -> None:
        if taken:
            self._taken[owner] = taken
        else:
            self._taken.pop(owner, None)


def _covers(unlock: Flock, start: int, length: int) -> bool:
    """Return whether `unlock` covers the range. A length of 0 means to the end of the file."""
    return unlock.start <= start and (not unlock.length or 0 < length <= unlock.start + unlock.length - start)
