"""The `glances` message: batched path resolution (see `graph/glances.py`).

This is a volgraph extension. A client sends it only if the server advertised `handshake.GLANCES_KEY` at attach time.

    request    xdata; the parent gfids, concatenated into one value; the paths, NUL-separated, as one value
    reply      one iatt per path. All zeros means no answer, and `FREE` means that the name does not exist
"""

from __future__ import annotations

import re

from volgraph.graph import NULL_GFID, Gfid, ProtocolError, Xdata
from volgraph.graph.glances import NO_OBJECT, PATH_BYTES_MAX, PATHS_MAX, Paths, Seen, is_short

from . import dicts
from . import iatt as iatts
from .iatt import IATT_BYTES
from .xdr import Reader, opaque

GLANCES = 1025
"""The procedure number, following that of `chain`."""
GFID_BYTES = 16
FREE = NULL_GFID + b"\xff" * (IATT_BYTES - GFID_BYTES)
NO_NAME = re.compile(rb"[\0/]\.{0,2}[\0/]")
"""Matches an empty, `.` or `..` component in paths that have a NUL at both ends."""


def encode_paths(xdata: Xdata | None, paths: Paths) -> bytes:
    parents, names = zip(*paths, strict=True)
    return dicts.encode(xdata) + opaque(b"".join(parents)) + opaque(b"\0".join(names))


def read_paths(reader: Reader) -> tuple[Xdata | None, Paths]:
    xdata = dicts.decode(reader)
    parents, joined = reader.opaque(PATHS_MAX * GFID_BYTES), reader.opaque(PATHS_MAX * (PATH_BYTES_MAX + 1))
    reader.done()
    names = joined.split(b"\0")
    if len(parents) != len(names) * GFID_BYTES or NO_NAME.search(b"\0%b\0" % joined):
        raise ProtocolError("paths without their directories, or with more than names in them")
    if not all(map(is_short, names)):
        raise ProtocolError("a path that is too long")
    return xdata, [(Gfid(parents[at * GFID_BYTES : (at + 1) * GFID_BYTES]), path) for at, path in enumerate(names)]


def is_path(path: bytes) -> bool:
    """Return whether `path` is a single path that `read_paths` would accept."""
    return 0 not in path and is_short(path) and not NO_NAME.search(b"\0%b\0" % path)


def encode_seen(seen: Seen) -> bytes:
    return b"".join([FREE if iatt is NO_OBJECT else iatts.pack(iatt) for iatt in seen])


def read_seen(count: int, reader: Reader) -> Seen:
    raw = reader.take(count * IATT_BYTES)
    reader.done()
    parts = [raw[at : at + IATT_BYTES] for at in range(0, len(raw), IATT_BYTES)]
    return [iatts.unpack(part) if part[:16] != NULL_GFID else NO_OBJECT if part == FREE else None for part in parts]
