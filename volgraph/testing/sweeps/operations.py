"""The changes that a sweep can run. Each `Operation` has a setup step and a way to observe its result."""

import errno
import os
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

import attrs

from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Translator, fail

from ..payloads import ALPHABET
from .injection import Fate, short
from .invariants import Quorum, Trial, Value

NAME = b"file"
PATH = Loc(parent=ROOT_GFID, name=NAME)
FILE_GFID = Gfid(bytes(range(16)))
FILE = Loc(FILE_GFID)
CALL = Call(client="sweep", lk_owner=b"app")

HEAD = len(ALPHABET)
OLD = ALPHABET + b"0123456789ABCDEF"
"""Contains the whole payload alphabet. `NEW` is short, because each extra short write multiplies the schedules."""
NEW = b"XYZ" * 4
NEW_OFFSET = HEAD + 10
"""The write overlaps the end of the file and extends it."""
WRITTEN = OLD[:NEW_OFFSET] + NEW
type Prepare = Callable[[Translator], Coroutine[Any, Any, Fd]]
type Perform = Callable[[Translator, Fd], Coroutine[Any, Any, object]]
type Look = Callable[[Translator], Coroutine[Any, Any, Value]]


@attrs.frozen
class Operation:
    """One change. `look` returns `before` if it has not taken effect, and `after` if it has."""

    name: str
    prepare: Prepare
    perform: Perform
    look: Look
    before: Value
    after: Value
    locks_again: bool = False
    """Whether it takes the same lock twice, in which case a rejected unlock would make it deadlock with itself."""
    twice: bool = False
    """Whether it is two consecutive changes, each with all phases. This squares the number of schedules."""
    dies: bool = False
    """Whether the client dies right after the reply, so that its delayed work never runs."""
    between: tuple[Value, ...] = ()
    """Intermediate values that `look` may return if the change failed partway."""
    refusal: int = 0
    """The errno with which the change must fail, or 0 if it must succeed."""
    also: tuple[Fate, ...] = ()
    """Extra fates to try on each child in the op phase."""

    def trial(self, children: Sequence[str], quorum: Quorum, below: Mapping[str, Collection[int]]) -> Trial:
        return Trial(children, quorum, self.before, self.after, self.between, self.refusal, below)


# --- setup ------------------------------------------------------------------------------------------------------------


async def nothing(top: Translator) -> Fd:
    return Fd()


async def a_file(top: Translator) -> Fd:
    """Create the file with its old contents, and return the open fd."""
    fd = Fd(FILE_GFID, os.O_RDWR)
    await top.create(CALL.with_xdata({"gfid-req": FILE_GFID}), PATH, os.O_RDWR, 0o644, 0, fd)
    await top.writev(CALL, fd, OLD, 0)
    await top.flush(CALL, fd)
    return fd


async def a_file_to_append_to(top: Translator) -> Fd:
    await a_file(top)
    fd = Fd(FILE_GFID, os.O_RDWR | os.O_APPEND)
    await top.open(CALL, FILE, fd.flags, fd)
    return fd


# --- observing the result ---------------------------------------------------------------------------------------------


async def contents(top: Translator) -> Value:
    try:
        found = await top.lookup(CALL, PATH)
    except FileNotFoundError:
        return None
    return bytes((await top.readv(CALL, Fd(found.iatt.gfid), 4096, 0)).data)


# --- changes to file contents -----------------------------------------------------------------------------------------


async def write(top: Translator, fd: Fd) -> object:
    """Write and flush. Until the flush, the dirty flag may stay set for a following write."""
    await top.writev(CALL, fd, NEW, NEW_OFFSET)
    return await top.flush(CALL, fd)


async def append(top: Translator, fd: Fd) -> object:
    await top.writev(CALL, fd, NEW, 0)
    return await top.flush(CALL, fd)


async def write_all(top: Translator, fd: Fd) -> object:
    """Continue after short writes until everything is written. Fail with EIO if a write makes no progress."""
    done = 0
    while done < len(NEW):
        count = (await top.writev(CALL, fd, NEW[done:], NEW_OFFSET + done)).count
        if not count:
            raise fail(errno.EIO, "nothing was written")
        done += count
    return await top.flush(CALL, fd)


def of_contents(name: str, perform: Perform, after: bytes, prepare: Prepare = a_file, **more: Any) -> Operation:
    return Operation(name, prepare, perform, contents, OLD, after, **more)


WRITEV = of_contents("writev", write, WRITTEN)
"""The operation that writes to an existing file."""
WRITE_ALL = of_contents(
    "writev until all is written",
    write_all,
    WRITTEN,
    between=tuple(OLD[:NEW_OFFSET] + NEW[:count] + OLD[NEW_OFFSET + count :] for count in range(1, len(NEW))),
    also=(short(1), short(5)),
)
APPEND = of_contents("append", append, OLD + NEW, a_file_to_append_to)
"""The operation that appends to an existing file."""
APPEND_ALL = of_contents(
    "append until all is written",
    write_all,
    OLD + NEW,
    a_file_to_append_to,
    between=tuple(OLD + NEW[:count] for count in range(1, len(NEW))),
    also=(short(1), short(5)),
)
WITH_SHORT_WRITES = {
    WRITEV: attrs.evolve(WRITE_ALL, name=WRITEV.name, also=(short(1),)),
    APPEND: attrs.evolve(APPEND_ALL, name=APPEND.name, also=(short(1),)),
}
"""The same changes for bricks that may write short. A stack may pass the short count on, so they send the rest."""


# --- creating a file --------------------------------------------------------------------------------------------------


async def gfid_at(top: Translator, place: Loc) -> Value:
    try:
        return (await top.lookup(CALL, place)).iatt.gfid
    except FileNotFoundError:
        return None


async def create(top: Translator, fd: Fd) -> object:
    fd.gfid = FILE_GFID
    return await top.create(CALL.with_xdata({"gfid-req": FILE_GFID}), PATH, os.O_RDWR, 0o644, 0, fd)


CREATE = Operation("create", nothing, create, partial(gfid_at, place=PATH), None, FILE_GFID)
"""The operation that creates a file."""
