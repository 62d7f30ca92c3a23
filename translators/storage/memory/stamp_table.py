"""The stamp table of storage/memory: each inode holds its own stamp."""

from __future__ import annotations

from volgraph.graph import Gfid

from ..drift import Stamp, Stamps
from .inode import Inode


class StampTable(Stamps[Inode, Inode]):
    def _stat(self, file: Inode) -> Inode:
        return file

    def _load(self, gfid: Gfid, state: Inode) -> Stamp | None:
        return state.stamp

    def _store(self, gfid: Gfid, state: Inode, stamp: Stamp) -> None:
        state.previous_stamp, state.stamp = state.stamp, stamp
