"""Shortcuts that send requests to a lock table and check the replies."""

from collections.abc import Callable

import pytest

from volgraph.graph import (
    Acknowledged,
    Call,
    EntryLockCommand,
    Flock,
    Gfid,
    LockCommand,
    LockType,
    ReadyReply,
    ReplyFuture,
)
from volgraph.translators.storage.locks import LockTable

FILE = Gfid(b"file".ljust(16, b"\0"))
DIRECTORY = Gfid(b"directory".ljust(16, b"\0"))

GET, SET, WAIT = LockCommand
READ, WRITE, UNLOCK = LockType
LOCK, RELEASE, TRY = EntryLockCommand

ANN = Call(client="one", lk_owner=b"ann")
BOB = Call(client="one", lk_owner=b"bob")
CAT = Call(client="two", lk_owner=b"ann")  # the owner bytes of ann, but another connection

type LockReply = ReadyReply[Acknowledged] | ReplyFuture[Acknowledged]


def inodelk(
    table: LockTable,
    call: Call,
    type: int = WRITE,
    start: int = 0,
    length: int = 0,
    command: int = SET,
    domain: str = "d",
    gfid: Gfid = FILE,
) -> LockReply:
    return table.inodelk(call, domain, gfid, command, Flock(type, start, length))


def entrylk(
    table: LockTable,
    call: Call,
    name: bytes | None,
    command: int = TRY,
    type: int = WRITE,
    domain: str = "d",
) -> LockReply:
    return table.entrylk(call, domain, DIRECTORY, name, command, type)


def waits(reply: object) -> bool:
    return isinstance(reply, ReplyFuture) and not reply.settled


def refused(code: int, fop: Callable[..., object], *args: object, **kwargs: object) -> None:
    with pytest.raises(OSError) as caught:
        fop(*args, **kwargs)
    assert caught.value.errno == code


def rejected(reply: object, code: int) -> bool:
    assert isinstance(reply, ReplyFuture)
    if not reply.settled:
        return False
    with pytest.raises(OSError) as caught:
        reply.result()
    return caught.value.errno == code
