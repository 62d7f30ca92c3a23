"""A way in the xdata of a lookup: the server looks whether it still leads to the directory of the name.

GlusterFS has no such question. A client asks it only if the server has said, when the client attached, that it
understands it (`handshake.WAYS_KEY`).

    value      for each directory below the root: its gfid, its name, and a slash
"""

from __future__ import annotations

from volgraph.graph import ROOT_GFID, Gfid, Loc, ProtocolError
from volgraph.graph.ways import Way

WAY_KEY = "volgraph.way"
PLACES_MAX = 64
GFID_BYTES = 16


def encode_way(way: Way) -> bytes:
    """The last place is left out: the lookup itself has it."""
    return b"".join([place.gfid + place.name + b"/" for place in way[:-1]])


def decode_way(raw: bytes, last: Loc) -> Way:
    """The directories of `raw`, and the place `last`."""
    way: list[Loc] = []
    parent, at = ROOT_GFID, 0
    while at < len(raw):
        end = raw.find(b"/", at + GFID_BYTES)
        gfid, name = Gfid(raw[at : at + GFID_BYTES]), raw[at + GFID_BYTES : end]
        if end < 0 or name in (b"", b".", b"..") or 0 in name:
            raise ProtocolError("a way with a place that has no name")
        way.append(Loc(gfid, parent, name))
        parent, at = gfid, end + 1
    if parent != last.parent or len(way) >= PLACES_MAX:
        raise ProtocolError(f"a way of {len(way)} directories that does not lead to the name")
    return [*way, last]
