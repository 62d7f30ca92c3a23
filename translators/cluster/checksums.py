"""Comparing a range of a file on several children, without sending its bytes.

A brick answers with MD5, or with SHA-256: that is the default of volumes that GlusterFS 10 makes
(`storage.fips-mode-rchecksum`). Where both kinds meet, as in a mirror of such a volume and a local disk, equal bytes
would look different. So the bytes behind each MD5 are read, and get a SHA-256, too.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from volgraph.graph import Call, Checksums, Fd, Translator, fan_out
from volgraph.graph.in_full import read_in_full

FIPS_KEY = "fips-mode-rchecksum"
"""A reply with this key has a SHA-256."""


async def range_checksums(children: Sequence[Translator], call: Call, fd: Fd, offset: int, length: int) -> list[bytes]:
    """The checksums of the range, in the order of the children."""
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
