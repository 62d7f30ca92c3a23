"""The uncommitted changes of a transaction and its nested blocks, by path."""

from __future__ import annotations

import errno
import os

from .fsspec_files import Held
from .fsspec_removed import Moved, Removed


class Pending:
    def __init__(self) -> None:
        self._written: dict[str, list[Held]] = {}
        self._removed: list[Removed] = []
        self._removed_temps: set[str] = set()
        self._written_temps: dict[str, Held] = {}
        self._unlisted: set[Held] = set()
        """The writes that a listing has shown only under their hidden name."""

    def add(self, change: Held | Removed) -> None:
        if isinstance(change, Held):
            change.seems_free = not self._unlisted.isdisjoint(self._at(change.path))
            self._written.setdefault(change.path, []).append(change)
            self._written_temps[change.temp] = change
        elif not isinstance(change, Moved):
            self._removed.append(change)
            self._removed_temps.add(change.temp)

    def has_removed(self, removed: Removed) -> None:
        """Cancel the earlier writes at or below a removed path."""
        removed.written = self._within(removed.path) if removed.is_directory else self._at(removed.path)
        if (held := self._written_temps.get(removed.path)) is not None and held.is_whole:  # removed by its hidden name
            removed.written.append(held)
        for each in removed.written:
            each.is_whole = False

    def refuse_to_use(self, path: str) -> None:
        """Raise EOPNOTSUPP if anything at or below `path` changes on commit. A copy or move would miss that."""
        removed = [each for each in self._removed if each.is_hidden and _is_below(each.path, path)]
        for waiting in [each.path for each in self._within(path)] + [each.path for each in removed]:
            later = "Is changed at the end of the transaction: move or copy it after that"
            raise OSError(errno.EOPNOTSUPP, later, waiting)

    def was_listed(self, entry: str) -> None:
        """Record that a listing has shown this entry under its real name in the volume."""
        if (held := self._written_temps.get(entry)) is not None:
            self._unlisted.add(held)

    def is_removed(self, temp: str) -> bool:
        return temp in self._removed_temps

    def newest(self, path: str) -> str:
        """Return the path that holds a file's pending contents. Raise EOPNOTSUPP if an append is pending."""
        for held in self._at(path)[-1:]:
            if "a" in held.mode:
                raise OSError(errno.EOPNOTSUPP, "Is added to at the end of the transaction: read it after that", path)
            return held.temp
        return path

    def listed_as(self, entry: str) -> str | None:
        """Return the path that an entry will have after the commit, or None if it will be gone."""
        held = self._written_temps.get(entry)
        path = entry if held is None else held.path
        whole = [each.temp for each in self._at(path) if "a" not in each.mode]
        return path if entry == (whole[-1] if whole else path) else None

    def _at(self, path: str) -> list[Held]:
        return [each for each in self._written.get(path, ()) if each.is_whole]

    def _within(self, top: str) -> list[Held]:
        return [each for path in list(self._written) if path == top or _is_below(path, top) for each in self._at(path)]


def _is_below(path: str, top: str) -> bool:
    return path.startswith(os.path.join(top, ""))
