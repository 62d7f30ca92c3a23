"""The wire format of the fops: a table with one row each, and the codecs that are compiled from it.

Both client and server derive their encoding from this table. A `Procedure` is a compiled row, which encodes and decodes
the fop's arguments and reply.
"""

import errno
from collections.abc import Callable, Sequence
from functools import cached_property
from struct import Struct
from typing import Any, Final

import attrs
from attrs import frozen

from volgraph.graph import (
    NULL_GFID,
    Acknowledged,
    Attributes,
    Buffer,
    Changed,
    Checksums,
    Copied,
    Data,
    Entries,
    EntryLockCommand,
    Fd,
    Gfid,
    Loc,
    LockCommand,
    Locked,
    LookedUp,
    Made,
    ProtocolError,
    Removed,
    Renamed,
    Sought,
    Space,
    Target,
    Translator,
    Written,
    Xattrs,
    Xdata,
    fail,
)
from volgraph.graph.host import errno_from_linux, errno_to_linux
from volgraph.graph.plugins.class_checks import signature_of

from .fields import KINDS, LISTING, LISTING_PLUS, Layout, Scope, function
from .xdr import Reader

# --- the fop table ----------------------------------------------------------------------------------------------------
# A request is a list of `path:kind` in wire order. A path selects an argument of the fop, or part of one:
#
#     loc.parent, flock.type    an attribute of the argument
#     fd.number                 the server's number for the fd
#     data.size                 the length of the data
#     name.given                0 if the argument is None, else 1
#     =0                        no argument: always 0
#
# These fields are followed by xdata and, in a write, by the data.
#
# A reply is a list of `field:kind` that names fields of the reply class. op_ret, op_errno and xdata precede them.


@frozen
class Row:
    """One wire procedure. `fop` is empty if volgraph does not implement it; the server then replies EOPNOTSUPP."""

    number: int
    fop: str
    request: str
    reply_class: type[Any]
    reply: str


LOC = "loc.gfid:gfid"
FD = "fd.gfid:gfid fd.number:i64"
PARENT = "loc.parent:gfid"
NAME = "loc.name:name"
PRE_POST = "pre:iatt? post:iatt?"
PARENTS = "preparent:iatt? postparent:iatt?"
MADE = f"iatt:iatt {PARENTS}"
OLD_AND_NEW = "old.parent:gfid new.parent:gfid old.name:name new.name:name"
RENAMED = "iatt:iatt pre_old_parent:iatt? post_old_parent:iatt? pre_new_parent:iatt? post_new_parent:iatt?"
XATTRS = f"values:xattrs {PRE_POST}"
RANGE = "offset:offset length:offset"
FLOCK = "command:lock-command flock.type:lock-type flock:flock"
ENTRY_LOCK = "command:entry-lock-command type:lock-type name.given:u64 name:entry-name domain:label"
SPACE = " ".join(f"{field.name}:u64" for field in attrs.fields(Space) if field.name != "xdata")

ROWS: Final = (
    Row(1, "stat", LOC, Attributes, "iatt:iatt"),
    Row(2, "readlink", f"{LOC} size:u32", Target, "iatt:iatt? target:target"),
    Row(3, "mknod", f"{PARENT} rdev:u64 mode:mode umask:u32 {NAME}", Made, MADE),
    Row(4, "mkdir", f"{PARENT} mode:mode umask:u32 {NAME}", Made, MADE),
    Row(5, "unlink", f"{PARENT} {NAME} xflags:u32", Removed, PARENTS),
    Row(6, "rmdir", f"{PARENT} xflags:i32 {NAME}", Removed, PARENTS),
    Row(7, "symlink", f"{PARENT} {NAME} umask:u32 target:target", Made, MADE),
    Row(8, "rename", OLD_AND_NEW, Renamed, RENAMED),
    Row(9, "link", "old.gfid:gfid new.parent:gfid new.name:name", Made, MADE),
    Row(10, "truncate", f"{LOC} size:offset", Changed, PRE_POST),
    Row(11, "open", f"{LOC} flags:open-flags", Acknowledged, "fd:i64"),
    Row(12, "readv", f"{FD} offset:offset size:u32 flags:open-flags", Data, "iatt:iatt? size:u32 xdata:dict"),
    Row(13, "writev", f"{FD} offset:offset data.size:u32 flags:open-flags", Written, PRE_POST),
    Row(14, "statfs", LOC, Space, SPACE),
    Row(15, "flush", FD, Acknowledged, ""),
    Row(16, "fsync", f"{FD} datasync:u32", Changed, PRE_POST),
    Row(17, "setxattr", f"{LOC} flags:u32 values:xattrs", Acknowledged, ""),
    Row(18, "getxattr", f"{LOC} name.given:u32 name:label", Xattrs, XATTRS),
    Row(19, "removexattr", f"{LOC} name:label", Acknowledged, ""),
    Row(20, "opendir", LOC, Acknowledged, "fd:i64"),
    Row(21, "fsyncdir", f"{FD} datasync:i32", Acknowledged, ""),
    Row(22, "access", f"{LOC} mask:u32", Acknowledged, ""),
    Row(23, "create", f"{PARENT} flags:open-flags mode:mode umask:u32 {NAME}", Made, f"iatt:iatt fd:i64 {PARENTS}"),
    Row(24, "ftruncate", f"{FD} size:offset", Changed, PRE_POST),
    Row(25, "fstat", FD, Attributes, "iatt:iatt"),
    Row(26, "lk", f"{FD} {FLOCK}", Locked, "flock:flock"),
    Row(27, "lookup", f"{LOC} {PARENT} =0:u32 loc.name:name?", LookedUp, "iatt:iatt postparent:iatt?"),
    Row(28, "readdir", f"{FD} offset:u64 size:u32", Entries, "entries:listing"),
    Row(29, "inodelk", f"{LOC} {FLOCK} domain:label", Acknowledged, ""),
    Row(30, "finodelk", f"{FD} {FLOCK} domain:label", Acknowledged, ""),
    Row(31, "entrylk", f"{LOC} {ENTRY_LOCK}", Acknowledged, ""),
    Row(32, "fentrylk", f"{FD} {ENTRY_LOCK}", Acknowledged, ""),
    Row(33, "xattrop", f"{LOC} kind:xattrop-kind values:xattrs", Xattrs, XATTRS),
    Row(34, "fxattrop", f"{FD} kind:xattrop-kind values:xattrs", Xattrs, XATTRS),
    Row(35, "fgetxattr", f"{FD} name.given:u32 name:label", Xattrs, XATTRS),
    Row(36, "fsetxattr", f"{FD} flags:u32 values:xattrs", Acknowledged, ""),
    Row(37, "rchecksum", f"{FD} offset:offset length:u32 =0:u32", Checksums, "=1:u32 weak:u32 strong:strong"),
    Row(38, "setattr", f"{LOC} new:new", Changed, PRE_POST),
    Row(39, "fsetattr", f"{FD} new:new", Changed, PRE_POST),
    Row(40, "readdirp", f"{FD} offset:u64 size:u32", Entries, "entries:listing-plus"),
    Row(41, "release", FD, Acknowledged, ""),
    Row(42, "releasedir", FD, Acknowledged, ""),
    Row(43, "fremovexattr", f"{FD} name:label", Acknowledged, ""),
    Row(44, "fallocate", f"{FD} flags:u32 {RANGE}", Changed, PRE_POST),
    Row(45, "discard", f"{FD} {RANGE}", Changed, PRE_POST),
    Row(46, "zerofill", f"{FD} {RANGE}", Changed, PRE_POST),
    Row(47, "ipc", "op:i32", Acknowledged, ""),
    Row(48, "seek", f"{FD} offset:offset what:i32", Sought, "offset:u64"),
    Row(50, "", "", Acknowledged, "=0:u64 =0:u64 =0:u64 =0:u32"),  # lease
    Row(53, "", "", Acknowledged, "=0:iatt?"),  # icreate
    Row(54, "", "", Acknowledged, PARENTS),  # namelink
    Row(
        56,
        "copy_file_range",
        "fd_in.gfid:gfid fd_out.gfid:gfid fd_in.number:i64 fd_out.number:i64"
        " offset_in:offset offset_out:offset length:u32 flags:u32",
        Copied,
        f"iatt:iatt? {PRE_POST}",
    ),
)


# --- procedures -------------------------------------------------------------------------------------------------------

ANONYMOUS = -2
"""The number of an fd that is not open on the server. A fop on it acts on the gfid."""

type Number = Callable[[Fd], int]
type Resolve = Callable[[Gfid, int], Fd]
type Values = list[Any]

ALL_KINDS = {**KINDS, "listing": LISTING, "listing-plus": LISTING_PLUS}
SIGN = 0x80
"""The sign bit in the first byte of op_ret, which is set if the fop failed."""
RESULT: Final = Struct(">ii")
"""op_ret and op_errno, with which every reply begins."""

ENOENT_AT_THE_END = errno_to_linux(errno.ENOENT)
"""The op_errno of a read or a listing that reached the end."""

DONE = "if reader.position != reader.end: reader.done()"
"""The generated line that checks for trailing bytes after a message's last field."""

ERRNO_MAX = 4096
OPENING = frozenset(("open", "create", "opendir"))
LOCKING = frozenset(("lk", "inodelk", "finodelk", "entrylk", "fentrylk"))
WAIT, WAIT_FOR_NAME = LockCommand.WAIT, EntryLockCommand.LOCK
"""The blocking lock commands."""

_OP_RET: dict[type[Any], str] = {
    Data: "len(reply.data)",
    Written: "reply.count",
    Copied: "reply.count",
    Target: "len(reply.target)",
    Entries: "len(reply.entries)",
}
"""The expression for the op_ret of a successful fop, by reply class. It is 0 for all other classes."""


class Procedure:
    """The wire format of one fop. Each function is compiled on first use."""

    def __init__(self, row: Row) -> None:
        self.number: Final = row.number
        self.fop: Final = row.fop
        self.releases: Final = row.fop in ("release", "releasedir")
        self.opens: Final = row.fop in OPENING
        self.asks_for_bytes: Final = row.reply_class in (Data, Entries)
        """True for a read or a listing, whose second argument is the maximum size of the reply in bytes."""
        self.lists: Final = row.reply_class is Entries
        self.reads: Final = row.reply_class is Data
        self._parameters = _parameters_of(row.fop)
        self._request = Layout(f"{row.request} xdata:dict", ALL_KINDS)
        self.locks: Final = row.fop in LOCKING
        self._command_at = self._parameters.index("command") if "command" in self._parameters else None
        self.data_at: Final = self._parameters.index("data") if "data" in self._parameters else None
        """The index of a write's data argument."""
        head = "op_ret:i32 op_errno:i32 " + ("" if self.reads else "xdata:dict ")
        self._reply = Layout(head + row.reply, ALL_KINDS)
        self._reply_class = row.reply_class

    def blocks(self, args: Sequence[Any]) -> bool:
        """Return whether this call is a blocking lock request."""
        if self._command_at is None:
            return False
        command = args[self._command_at]
        return command is WAIT or command is WAIT_FOR_NAME

    # --- requests ----------------------------------------------------------------------------------------------------

    @cached_property
    def encode_request(self) -> Callable[[Sequence[Any], Number, Xdata | None], bytes]:
        """A function that encodes the fop's arguments, except the `Call`. Write data is sent separately afterwards."""
        paths = self._request.names[:-1]
        scope: Scope = {}
        values = [*(_request_value(path, self._parameters) for path in paths), "xdata"]
        return function("encode_request(args, number, xdata)", self._request.writing(values, scope), scope)

    @cached_property
    def decode_request(self) -> Callable[[Reader], Values]:
        """A function that decodes and validates a request's values. They end with xdata and, in a write, the data."""
        names = self._request.names
        scope: Scope = {"payload": _payload}
        lines, values = self._request.reading(scope), [f"v{place}" for place in range(len(names))]
        if self.data_at is None:
            lines.append(DONE)
        else:
            values.append(f"payload(reader, v{names.index('data.size')})")
        return function("decode_request(reader)", [*lines, f"return [{', '.join(values)}]"], scope)

    @cached_property
    def request_values(self) -> Callable[[Sequence[Any], Number, Xdata | None], Values]:
        """A function that returns what `decode_request` would make of the result of `encode_request`."""
        values = [*(_request_value(path, self._parameters) for path in self._request.names[:-1]), "xdata"]
        if self.data_at is not None:
            values.append(f"bytes(args[{self.data_at}])")
        return function("request_values(args, number, xdata)", [f"return [{', '.join(values)}]"], {})

    def xdata(self, values: Values) -> Xdata | None:
        found: Xdata | None = values[-1 if self.data_at is None else -2]
        return found

    @cached_property
    def arguments(self) -> Callable[[Values, Resolve], list[Any]]:
        """A function that builds the fop's arguments from the decoded values.

        `resolve` maps an fd number to its fd. An fd that the fop is about to open is omitted.
        """
        names = [name for name in self._parameters if not (name == "fd" and self.opens)]
        made = ", ".join(_argument(name, self._request.names[:-1]) for name in names)
        scope: Scope = {"Loc": Loc, "NULL_GFID": NULL_GFID, "looked_up": _looked_up}
        return function("arguments(values, resolve)", [f"return [{made}]"], scope)

    # --- replies -----------------------------------------------------------------------------------------------------

    @cached_property
    def encode_reply(self) -> Callable[[Any, int], bytes]:
        """A function that encodes the fop's reply, given the number of any fd that the fop opened.

        Read data is sent separately after the reply.
        """
        op_errno = f"{ENOENT_AT_THE_END} if reply.end else 0" if self.asks_for_bytes else "0"
        values = [_OP_RET.get(self._reply_class, "0"), op_errno]
        values += [self._reply_value(name) for name in self._reply.names[2:]]
        scope: Scope = {}
        return function("encode_reply(reply, number)", self._reply.writing(values, scope), scope)

    def _reply_value(self, name: str) -> str:
        """Return the expression that extracts one field from the fop's reply."""
        if name.startswith("="):
            return name[1:]
        if name == "fd" and self.opens:
            return "number"
        return "len(reply.data)" if name == "size" and self.reads else f"reply.{name}"

    def encode_failure(self, code: int) -> bytes:
        """Encode the reply of a failed fop. All fields are present but empty, because clients rely on its length."""
        return RESULT.pack(-1, errno_to_linux(code)) + self._empty_reply

    @cached_property
    def _empty_reply(self) -> bytes:
        return self._reply.zeros(2)

    @cached_property
    def decode_reply(self) -> Callable[[Reader], Any]:
        """A function that decodes the fop's reply, or raises its `OSError` if the fop failed."""
        return self._reads_reply("decode_reply(reader)", "{}")

    @cached_property
    def decode_brief(self) -> Callable[[Reader], Any]:
        """Like `decode_reply`, but skips the parent attributes, which GlusterFS sends even if the caller needs none."""
        return self._reads_reply("decode_brief(reader)", "{}", [name for name in self._reply.names if "parent" in name])

    @cached_property
    def decode_opened(self) -> Callable[[Reader], tuple[Any, int]]:
        """A function that returns `(reply, fd number)` for a fop that opens an fd."""
        return self._reads_reply("decode_opened(reader)", f"{{}}, v{self._reply.names.index('fd')}")

    def _reads_reply(self, head: str, result: str, unread: Sequence[str] = ()) -> Callable[[Reader], Any]:
        names = self._reply.names
        places = {name: f"v{place}" for place, name in enumerate(names) if name not in unread}
        places |= {"count": "v0", "data": "data", "end": f"v1 == {ENOENT_AT_THE_END}"}
        fields = ", ".join(places.get(field.name, "None") for field in attrs.fields(self._reply_class))
        scope: Scope = {"Reply": self._reply_class, "failure": _failure, "payload": _payload}
        lines = [
            f"if reader.position < reader.end and reader.data[reader.position] & {SIGN}:",
            "    raise failure(reader)",
            *self._reply.reading(scope, unread),
            "data = payload(reader, v0)" if self.reads else DONE,
            "return " + result.format(f"Reply({fields})"),
        ]
        return function(head, lines, scope)


def _failure(reader: Reader) -> OSError:
    """Decode the error of a failed fop."""
    _, op_errno = reader.fixed(RESULT)
    return fail(errno_from_linux(op_errno) if 0 < op_errno < ERRNO_MAX else errno.EIO)


def _payload(reader: Reader, count: int) -> Buffer:
    """Return the data of a read or write, which is at the end of its message."""
    data = reader.rest()
    if len(data) != count:
        raise ProtocolError(f"{len(data)} bytes of data, {count} announced")
    return data


# --- compiling one row -----------------------------------------------------------------------------------------------


def _parameters_of(fop: str) -> list[str]:
    """Return the names of the fop's parameters, without `self` and the call."""
    if not fop:
        return []
    if fop.startswith("release"):
        return ["fd"]
    return list(signature_of(getattr(Translator, fop)).parameters)[2:]


def _request_value(path: str, parameters: Sequence[str]) -> str:
    """Return the expression that extracts one request field from the fop's arguments."""
    if path.startswith("="):
        return path[1:]
    name, _, part = path.partition(".")
    argument = f"args[{parameters.index(name)}]"
    if not part:
        return argument
    special = {"number": f"number({argument})", "size": f"len({argument})", "given": f"{argument} is not None"}
    return special.get(part, f"{argument}.{part}")


def _argument(name: str, paths: Sequence[str]) -> str:
    """Return the expression that builds one fop argument from the request's values."""
    at = {path.partition(".")[2]: f"values[{n}]" for n, path in enumerate(paths) if path.partition(".")[0] == name}
    if "number" in at:
        return f"resolve({at['gfid']}, {at['number']})"
    if "parent" in at and "gfid" in at:
        return f"looked_up({at['gfid']}, {at['parent']}, {at['name']})"
    if "parent" in at:
        return f"Loc(NULL_GFID, {at['parent']}, {at['name']})"
    if "gfid" in at:
        return f"Loc({at['gfid']})"
    if "given" in at:
        return f"({at['']} or None) if {at['given']} else None"
    return "values[-1]" if "size" in at else at[""]


def _looked_up(gfid: Gfid, parent: Gfid, name: bytes) -> Loc:
    if name == b".":
        if gfid == NULL_GFID:
            raise fail(errno.EINVAL)
        name = b""
    return Loc(gfid, parent, name) if name else Loc(gfid)


PROCEDURES: Final = {row.number: Procedure(row) for row in ROWS}
BY_FOP: Final = {procedure.fop: procedure for procedure in PROCEDURES.values() if procedure.fop}
