"""What becomes of a fop whose reply was lost with the owner of the bricks.

Such a fop may have been applied, and other processes may have built on it before its caller reaches the next owner. So
being idempotent is not enough: a second truncation destroys what was written after the first.

- A change is sent again only if it provably meets the same object in the same state.
- It is acknowledged only if no other call can have had its result. A name that is gone, or has moved, shows nothing:
  two processes that race to remove or rename it would both be told that they have won.
- Otherwise the outcome is unknown.
"""

import errno
import os
from enum import Enum, auto
from typing import Any, NamedTuple

import attrs

from volgraph.graph import Call, Gfid, Iatt, Loc, Made, Translator, outcome_unknown
from volgraph.graph.staging import is_staged
from volgraph.graph.xdata import FRESH_GFID_KEY, fresh_gfid_xdata
from volgraph.translators.protocol import ONE_TIME_FLAGS, REOPENING

type Arguments = tuple[Any, ...]
"""The arguments of a fop, beginning with its `Call`."""


class Repeat(Enum):
    """When an interrupted fop is sent to the next owner."""

    ALWAYS = auto()
    """It only reads or syncs, or its effect has ended with the connection, as that of a lock or an open."""
    IF_STAGED = auto()
    """It overwrites part of an object. Only a staged file of this client is known to have no other writer."""
    IF_UNTOUCHED = auto()
    """It removes an entry. If that still has the same object with an older ctime, the fop was not applied."""
    UNLESS_CREATED = auto()
    """It creates an object, whose gfid proves success. If that is absent, another process may have consumed it, so only
    the creation of a staged file is repeated."""
    NEVER = auto()
    """Nothing shows whether it was applied. `put` repeats its own rename, which consumes a staged name."""


RULES: frozendict[str, Repeat] = frozendict(
    (fop, rule)
    for rule, fops in (
        (Repeat.ALWAYS, ("lookup", "stat", "fstat", "access", "readlink", "statfs", "getxattr", "fgetxattr")),
        (Repeat.ALWAYS, ("readv", "seek", "rchecksum", "readdir", "readdirp", "getspec")),
        (Repeat.ALWAYS, ("open", "opendir", "flush", "fsync", "fsyncdir")),
        (Repeat.ALWAYS, ("lk", "inodelk", "finodelk", "entrylk", "fentrylk")),
        (Repeat.IF_STAGED, ("writev", "truncate", "ftruncate", "fallocate", "discard", "zerofill")),
        (Repeat.IF_STAGED, ("setattr", "fsetattr", "setxattr", "fsetxattr")),
        (Repeat.IF_UNTOUCHED, ("unlink", "rmdir")),
        (Repeat.UNLESS_CREATED, ("create", "mknod", "mkdir", "symlink")),
        (Repeat.NEVER, ("rename", "link", "removexattr", "fremovexattr", "xattrop", "fxattrop")),
        (Repeat.NEVER, ("copy_file_range", "ipc")),
    )
    for fop in fops
)
"""The rule of every fop. `rule_for` has the flags that make one stricter."""


def rule_for(fop: str, args: Arguments) -> Repeat:
    match fop, args:
        case "open", (_, _, flags, _) if flags & os.O_TRUNC:
            return Repeat.NEVER
        case "writev", (_, fd, _, _, *flags) if any(each & os.O_APPEND for each in (fd.flags, *flags)):
            return Repeat.NEVER
        case "setxattr" | "fsetxattr", (_, _, _, flags) if flags:  # the first attempt would make the second fail
            return Repeat.NEVER
    return RULES[fop]


def unknown_outcome() -> OSError:
    text = "the owner of the bricks has exited: the change may or may not have been applied"
    return outcome_unknown(OSError(errno.EIO, text))


class Interrupted(NamedTuple):
    """A change that an owner may have applied before it exited."""

    fop: str
    args: Arguments
    sent_ns: int


def _new_entry(fop: str, args: Arguments) -> Loc:
    entry: Loc = args[2 if fop == "symlink" else 1]
    return entry


@attrs.define(eq=False)
class Evidence:
    """Decides on the interrupted changes of one client, by asking the next owner through `node`."""

    node: Translator
    _staged: dict[Gfid, Loc] = attrs.field(init=False, factory=dict)
    """The staged files that this client has created, until it renames, links or removes them."""

    def note_request(self, fop: str, args: Arguments) -> None:
        if fop in ("rename", "link", "unlink", "rmdir"):
            self._staged.pop(args[1].gfid, None)

    def note_creation(self, fop: str, args: Arguments, made: Made) -> None:
        if is_staged((entry := _new_entry(fop, args)).name):
            self._staged[made.iatt.gfid] = entry

    def may_settle(self, rule: Repeat, args: Arguments) -> bool:
        """Return whether the next owner is worth waiting for."""
        return args[1].gfid in self._staged if rule is Repeat.IF_STAGED else rule is not Repeat.NEVER

    async def settle(self, rule: Repeat, change: Interrupted) -> Made | Arguments | None:
        """Return the reply to a change that was applied, the arguments with which to repeat it, or None if unknown.

        The owner that had the change must have exited, or it could still apply it.
        """
        call, target = change.args[:2]
        if rule is Repeat.UNLESS_CREATED:
            return await self._settle_creation(change.fop, change.args)
        entry = self._staged.get(target.gfid) if rule is Repeat.IF_STAGED else target
        found = None if entry is None else await self._find(call, entry)
        if found is None or found.gfid != target.gfid:
            return None
        if rule is Repeat.IF_UNTOUCHED and found.ctime_ns > change.sent_ns:  # a link or a restore may have put it back
            return None
        return change.args

    async def _settle_creation(self, fop: str, args: Arguments) -> Made | Arguments | None:
        call, entry = args[0], _new_entry(fop, args)
        found = await self._find(call, entry)
        if found is not None and found.gfid == call.asked("gfid-req"):
            if fop == "create":  # its mode need not permit an open
                reopening = attrs.evolve(call.with_xdata(None), pid=REOPENING.pid)
                await self.node.open(reopening, Loc(found.gfid), args[2] & ~ONE_TIME_FLAGS, args[5])
            return Made(found)
        if found is not None or not is_staged(entry.name):
            return None
        if call.asked(FRESH_GFID_KEY) is not None:
            call = call.with_xdata({**call.xdata, **fresh_gfid_xdata(self.node.seams.new_gfid())})
        return call, *args[1:]

    async def _find(self, call: Call, entry: Loc) -> Iatt | None:
        try:
            reply = await self.node.lookup(call.with_xdata(None), Loc(parent=entry.parent, name=entry.name))
        except FileNotFoundError:
            return None
        return reply.iatt
