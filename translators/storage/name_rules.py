"""Rules for names: those in directories, those of extended attributes, and what a call must bring to make an object."""

from __future__ import annotations

import errno
import stat as mode_bits
from collections.abc import Iterable, Mapping
from functools import lru_cache

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, fail
from volgraph.graph.whole_files import ATTRIBUTES_KEY, WholeFile

from .heal_index import AFR_PREFIX
from .ranges import check_attributes

NAME_BYTES_MAX = 255
RESERVED_IN_ROOT = b".glusterfs"
"""The brick's own directory. Every fop refuses it, and listings hide it."""

_SLASH = ord("/")
"""As a number it is found in a third of the time."""

XATTR_NAMESPACES = ("trusted.", "user.", "security.", "system.")
VOLUME_ID_KEY = "trusted.glusterfs.volume-id"
ASKS_FOR_TIMES = "set-ctime-mdata"
"""With this key GlusterFS's clients ask a brick to begin `trusted.glusterfs.mdata`. An error would fill their logs."""
PARENT_KEY = "glusterfs.preop.parent.key"
"""A client of a distributed volume names an xattr of the directory here, and sends its value along. GlusterFS's bricks
refuse the new name if the directory has another value by now, as only GlusterFS changes that of old directories."""
PADDING_KEY = "trusted.volgraph.pad"
"""Set for the duration of one fop, to find out whether an object has xattr space left."""
BOOKKEEPING = frozenset(("trusted.gfid", VOLUME_ID_KEY, "trusted.glusterfs.mdata", ASKS_FOR_TIMES, PADDING_KEY))
XATTR_NAME_BYTES_MAX = 255
XATTR_VALUE_BYTES_MAX = 65536


def check_name(parent: Gfid, name: bytes) -> None:
    """Can this be one name in a directory? EPERM a slash, or a reserved name; EINVAL; ENAMETOOLONG."""
    if _SLASH in name:
        raise fail(errno.EPERM, name)
    if name in (b"", b".", b"..") or 0 in name:
        raise fail(errno.EINVAL, name)
    if len(name) > NAME_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG, name)
    if name == RESERVED_IN_ROOT and parent == ROOT_GFID:
        raise fail(errno.EPERM, name)


def requested_gfid(call: Call) -> Gfid:
    """The gfid for a new object. The call must bring it, as a brick never invents one. EINVAL."""
    asked = call.asked("gfid-req")
    if not isinstance(asked, bytes) or len(asked) != 16 or asked in (NULL_GFID, ROOT_GFID):
        raise fail(errno.EINVAL, f"gfid-req: {asked!r}")
    return asked if type(asked) is Gfid else Gfid(asked)


def requested_file(call: Call) -> WholeFile | None:
    """The contents and the owner of a new file, if the call brings them. EINVAL; EPERM: only root may give a file to
    others."""
    file = WholeFile.of(call)
    if file is not None:
        check_attributes(file.attributes)
        if call.uid and (file.uid, file.gid) != (None, None):
            raise fail(errno.EPERM, ATTRIBUTES_KEY)
    return file


def is_made_by_heal(call: Call) -> bool:
    """Does a heal make this file? Only a heal brings marks of afr along.

    The brick may still hold a removed file of the same gfid that a program has open. It then moves these fds to the new
    file. Otherwise the program would read old bytes, and its writes would not reach the new file."""
    return any(key.startswith(AFR_PREFIX) for key in call.xdata or ())


def requested_xattrs(call: Call) -> dict[str, bytes]:
    """The xattrs that a new object has from the start. A text is kept as in C, with a NUL. EINVAL any other value that
    is not bytes; and the errors of `check_xattrs`."""
    wanted: dict[str, bytes] = {}
    xdata = call.xdata or {}
    for key, value in xdata.items():
        if _names_xattr(key) and key != xdata.get(PARENT_KEY):
            if type(value) is not bytes:
                value = _as_bytes(key, value)
            if len(value) > XATTR_VALUE_BYTES_MAX:
                raise fail(errno.E2BIG, key)
            wanted[key] = value
    return wanted


@lru_cache(maxsize=1024)
def _names_xattr(key: str) -> bool:
    """Does this key of a call's xdata ask for an xattr? The errors of `check_xattrs`."""
    if not key.startswith(XATTR_NAMESPACES) or is_bookkeeping(key):
        return False
    check_xattrs({key: b""})
    return True


def _as_bytes(key: str, value: object) -> bytes:
    if not isinstance(value, (bytes, str)):
        raise fail(errno.EINVAL, key)
    return value.encode() + b"\0" if isinstance(value, str) else bytes(value)


def unknown_path(gfid: Gfid) -> bytes:
    """What GlusterFS prints in place of a path that it does not know."""
    return f"<gfid:{gfid.text}>".encode()


@lru_cache(maxsize=1024)
def is_bookkeeping(key: str) -> bool:
    """Is this an xattr of the brick's own, such as an object's gfid? No list shows them, and no caller sets them."""
    return key in BOOKKEEPING or key.startswith(("trusted.gfid2path.", "trusted.pgfid."))


@lru_cache(maxsize=1024)
def check_counter_name(key: str) -> None:
    """The name of a value that xattrop changes. EPERM the brick's own; ERANGE EINVAL as for any name."""
    if is_bookkeeping(key):
        raise fail(errno.EPERM, key)
    check_xattr_name(key)


@lru_cache(maxsize=1024)
def check_xattr_name(key: str) -> None:
    """As Linux does. ERANGE empty or too long; EINVAL no system call takes the name: it has a NUL, or half a letter."""
    try:
        name = key.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise fail(errno.EINVAL, ascii(key)) from None
    if b"\0" in name:
        raise fail(errno.EINVAL, ascii(key))
    if not 0 < len(name) <= XATTR_NAME_BYTES_MAX:
        raise fail(errno.ERANGE, key)


def check_xattrs(values: Mapping[str, bytes]) -> None:
    """As Linux does. E2BIG the value is too long; EOPNOTSUPP no such namespace; EINVAL a namespace without a name; and
    the errors of `check_xattr_name`."""
    for key, value in values.items():
        check_xattr_name(key)
        if len(value) > XATTR_VALUE_BYTES_MAX:
            raise fail(errno.E2BIG, key)
        if not key.startswith(XATTR_NAMESPACES):
            raise fail(errno.EOPNOTSUPP, key)
        if key in XATTR_NAMESPACES:
            raise fail(errno.EINVAL, key)


def takes_user_xattrs(mode: int) -> bool:
    """Linux keeps `user.` attributes on files and directories only."""
    return mode_bits.S_ISREG(mode) or mode_bits.S_ISDIR(mode)


def refuse_user_xattrs(mode: int, names: Iterable[str]) -> None:
    """EPERM a `user.` attribute on an object that cannot have any."""
    for key in names:
        if key.startswith("user.") and not takes_user_xattrs(mode):
            raise fail(errno.EPERM, key)
