"""The journal of changes that other replicas missed, for storage/memory."""

from __future__ import annotations

from collections.abc import Iterable

from volgraph.graph import Gfid

from ..missed_record import MissedRecord, Parts


class RecordInMemory(MissedRecord):
    def __init__(self) -> None:
        self._kept: dict[Gfid, dict[bytes, Parts]] = {}

    def files(self) -> list[Gfid]:
        return [gfid for gfid, names in self._kept.items() if b"" in names]

    def directories(self) -> list[Gfid]:
        return [gfid for gfid, names in self._kept.items() if any(names)]

    def _names(self, gfid: Gfid) -> Iterable[bytes]:
        return list(self._kept.get(gfid, ()))

    def _parts(self, gfid: Gfid, name: bytes) -> Parts:
        return self._kept.get(gfid, {}).get(name, {})

    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        self._kept.setdefault(gfid, {})[name] = parts

    def _drop(self, gfid: Gfid, name: bytes) -> None:
        self._kept.get(gfid, {}).pop(name, None)

    def _drop_all(self, gfid: Gfid) -> None:
        self._kept.pop(gfid, None)
