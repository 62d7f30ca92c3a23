"""Compare a range of a file across children without transferring the data.

A brick returns MD5 or SHA-256. SHA-256 is the default for volumes created by GlusterFS 10
(`storage.fips-mode-rchecksum`). If both kinds occur, as in a mirror of such a volume and a local disk, equal data would
appear different. So the data is then read from each child that returned MD5, and hashed with SHA-256.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from volgraph.graph import Call, Checksums, Fd, Translator, fan_out
from volgraph.graph.in_full import read_in_full

FIPS_KEY = "fips-mode-rchecksum"
"""The xdata key that marks a reply's checksum as SHA-256."""


async def range_checksums(children: Sequence[Translator], call: Call, fd: Fd, offset: int, length: int) -> list[bytes]:
    """Return the checksum of the range on each child, in the order of `children`."""
    replies = [outcome.reply for outcome in await fan_out(children, Translator.rchecksum, call, fd, offset, length)]
    if len({_is_sha256(reply) for reply in replies}) < 2:
        return [bytes(reply.strong) for reply in replies]
    return [
        bytes(reply.strong) if _is_sha256(reply) else await _sha256(child, call, fd, offset, length)
        for child, reply in zip(children, replies, strict=True)
    ]


def _is_sha256(reply: Checksums) -> bool:
    return bool(reply.xdata and reply.xdata.get(FIPS_KEY))


async def _sha256(child: Translator, call: Call, fd: Fd, offset: int, length: int) -> bytes:
    return hashlib.sha256(await read_in_full(child, call, fd, length, offset)).digest()
