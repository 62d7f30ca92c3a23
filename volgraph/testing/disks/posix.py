"""What POSIX guarantees to preserve after a power loss."""

from __future__ import annotations

import attrs

from .model import Log


@attrs.define(eq=False)
class PosixLog(Log):
    """A log in which a cross-directory rename is made durable by an fsync of the target directory, not the source."""

    def sync(self, thing: int, data_only: bool = False) -> None:
        super().sync(thing, data_only)
        kept = self.syncs[-1][1]
        kept.difference_update([number for number in kept if self._moves_out(number, thing)])

    def _moves_out(self, number: int, folder: int) -> bool:
        names = {key[1]: thing for key, thing in self.effects[number].changes.items() if key[0] == "name"}
        return len(names) == 2 and folder in names and names[folder] is None
