"""What ext4 with its default mount options preserves after a power loss, which is more than POSIX guarantees."""

from __future__ import annotations

from itertools import islice
from typing import Any

import attrs

from .model import Key, Log


@attrs.define(eq=False)
class Ext4Log(Log):
    """A log in which changes to directory entries and attributes go through one ordered journal.

    As a result:

    - such a change persists only together with all earlier ones, including those of other files;
    - an fsync of a file also persists all such changes up to that file's last change;
    - when a rename replaces a file, the new file's data reaches the disk before its new name (`auto_da_alloc`).

    A rename does not wait for data that was covered by a failed fsync. Linux treats that data as written, even on ext4.
    """

    def add(self, changes: dict[Key, Any]) -> None:
        number = len(self.effects)
        replacing = {
            value
            for key, value in changes.items()
            if key[0] == "name" and value is not None and self.named(key) is not None
        }
        super().add(changes)
        if self._in_journal(number):
            self.effects[number].needs.update(islice(filter(self._in_journal, reversed(range(number))), 1))
        for thing in replacing:
            self.effects[number].needs.update(set(self._about[thing]) - self.forgotten)

    def sync_failed(self, thing: int) -> None:
        super().sync_failed(thing)
        for effect in self.effects:
            effect.needs -= self.forgotten

    def sync(self, thing: int, data_only: bool = False) -> None:
        super().sync(thing, data_only)
        about = [number for number in range(len(self.effects)) if self._concerns(number, thing, data_only)]
        self.syncs[-1][1].update(filter(self._in_journal, range(max(about, default=-1) + 1)))

    def _in_journal(self, number: int) -> bool:
        return any(key[0] in ("name", "attribute") for key in self.effects[number].changes)

    def _concerns(self, number: int, thing: int, data_only: bool) -> bool:
        changes = self.effects[number].changes
        if data_only:
            return ("size", thing) in changes
        return any(key[1] == thing or (key[0] == "name" and value == thing) for key, value in changes.items())
