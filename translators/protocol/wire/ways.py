"""The path hint in a lookup's xdata. The server checks that it still leads to the parent directory of the name.

This is a volgraph extension. A client sends it only if the server advertised `handshake.WAYS_KEY` at attach time.

    value      for each directory below the root: its gfid, its name and a slash
"""

from __future__ import annotations

from volgraph.graph import ROOT_GFID, Gfid, Loc, ProtocolError
from volgraph.graph.ways import Way

WAY_KEY = "volgraph.way"
PLACES_MAX = 64
GFID_BYTES = 16


def encode_way(way: Way) -> bytes:
    """Encode a path hint. The last component is omitted, because the lookup itself carries it."""
    return b"".join([place.gfid + place.name + b"/" for place in way[:-1]])


def decode_way(raw: bytes, last: Loc) -> Way:
    """Return the directories that are encoded in `raw`, followed by `last`."""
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
