"""Validation of entry names, xattr names, and the xdata of calls that create objects."""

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
"""The brick's internal directory. Every fop rejects it, and listings hide it."""

_SLASH = ord("/")
"""Searching bytes for an int takes a third of the time of searching for `b"/"`."""

XATTR_NAMESPACES = ("trusted.", "user.", "security.", "system.")
VOLUME_ID_KEY = "trusted.glusterfs.volume-id"
ASKS_FOR_TIMES = "set-ctime-mdata"
"""The key by which GlusterFS clients ask a brick to create `trusted.glusterfs.mdata`. Errors would flood their logs."""
PARENT_KEY = "glusterfs.preop.parent.key"
"""The xdata key in which a client of a distributed volume names an xattr of the parent, whose value it also sends.

GlusterFS bricks reject the new entry if the directory's value differs by then. Only GlusterFS changes that xattr on
existing directories.
"""
PADDING_KEY = "trusted.volgraph.pad"
"""Set for the duration of one fop, to find out whether an object has xattr space left."""
BOOKKEEPING = frozenset(("trusted.gfid", VOLUME_ID_KEY, "trusted.glusterfs.mdata", ASKS_FOR_TIMES, PADDING_KEY))
XATTR_NAME_BYTES_MAX = 255
XATTR_VALUE_BYTES_MAX = 65536


def check_name(parent: Gfid, name: bytes) -> None:
    """Validate one path component. Raises EPERM for a slash or a reserved name, EINVAL, or ENAMETOOLONG."""
    if _SLASH in name:
        raise fail(errno.EPERM, name)
    if name in (b"", b".", b"..") or 0 in name:
        raise fail(errno.EINVAL, name)
    if len(name) > NAME_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG, name)
    if name == RESERVED_IN_ROOT and parent == ROOT_GFID:
        raise fail(errno.EPERM, name)


def requested_gfid(call: Call) -> Gfid:
    """Return the gfid for a new object. A brick never generates one, so this raises EINVAL if the call lacks it."""
    asked = call.asked("gfid-req")
    if not isinstance(asked, bytes) or len(asked) != 16 or asked in (NULL_GFID, ROOT_GFID):
        raise fail(errno.EINVAL, f"gfid-req: {asked!r}")
    return asked if type(asked) is Gfid else Gfid(asked)


def requested_file(call: Call) -> WholeFile | None:
    """Return the inline contents and owner of a new file, or None if the call has none.

    Raises EINVAL for invalid values, and EPERM if a caller other than root sets the owner or group.
    """
    file = WholeFile.of(call)
    if file is not None:
        check_attributes(file.attributes)
        if call.uid and (file.uid, file.gid) != (None, None):
            raise fail(errno.EPERM, ATTRIBUTES_KEY)
    return file


def is_made_by_heal(call: Call) -> bool:
    """Return whether a heal is creating this file. Only a heal sends afr xattrs with the request.

    The brick may still hold an unlinked file with the same gfid that a client has open. It then moves those fds to the
    new file. Otherwise the client would read stale data, and its writes would not reach the new file.
    """
    return any(key.startswith(AFR_PREFIX) for key in call.xdata or ())


def requested_xattrs(call: Call) -> dict[str, bytes]:
    """Return the initial xattrs of a new object. A `str` value is stored NUL-terminated, as in C.

    Raises EINVAL for any other value that is not bytes, and the errors of `check_xattrs`.
    """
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
    """Return whether an xdata key is an xattr to set. Raises the errors of `check_xattrs`."""
    if not key.startswith(XATTR_NAMESPACES) or is_bookkeeping(key):
        return False
    check_xattrs({key: b""})
    return True


def _as_bytes(key: str, value: object) -> bytes:
    if not isinstance(value, (bytes, str)):
        raise fail(errno.EINVAL, key)
    return value.encode() + b"\0" if isinstance(value, str) else bytes(value)


def unknown_path(gfid: Gfid) -> bytes:
    """Return the placeholder that GlusterFS prints for an unknown path."""
    return f"<gfid:{gfid.text}>".encode()


@lru_cache(maxsize=1024)
def is_bookkeeping(key: str) -> bool:
    """Return whether an xattr, such as the gfid, is internal to the brick. Callers cannot list or set these."""
    return key in BOOKKEEPING or key.startswith(("trusted.gfid2path.", "trusted.pgfid."))


@lru_cache(maxsize=1024)
def check_counter_name(key: str) -> None:
    """Validate an xattrop key. Raises EPERM for an internal xattr, and the errors of `check_xattr_name`."""
    if is_bookkeeping(key):
        raise fail(errno.EPERM, key)
    check_xattr_name(key)


@lru_cache(maxsize=1024)
def check_xattr_name(key: str) -> None:
    """Validate an xattr name as Linux does.

    Raises ERANGE if it is empty or too long, and EINVAL if no system call could take it because it contains a NUL or an
    unencodable surrogate.
    """
    try:
        name = key.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise fail(errno.EINVAL, ascii(key)) from None
    if b"\0" in name:
        raise fail(errno.EINVAL, ascii(key))
    if not 0 < len(name) <= XATTR_NAME_BYTES_MAX:
        raise fail(errno.ERANGE, key)


def check_xattrs(values: Mapping[str, bytes]) -> None:
    """Validate xattrs as Linux does.

    Raises E2BIG if a value is too long, EOPNOTSUPP for an unknown namespace, EINVAL for a namespace without a name, and
    the errors of `check_xattr_name`.
    """
    for key, value in values.items():
        check_xattr_name(key)
        if len(value) > XATTR_VALUE_BYTES_MAX:
            raise fail(errno.E2BIG, key)
        if not key.startswith(XATTR_NAMESPACES):
            raise fail(errno.EOPNOTSUPP, key)
        if key in XATTR_NAMESPACES:
            raise fail(errno.EINVAL, key)


def takes_user_xattrs(mode: int) -> bool:
    """Return whether this type supports `user.` xattrs. Linux allows them only on files and directories."""
    return mode_bits.S_ISREG(mode) or mode_bits.S_ISDIR(mode)


def refuse_user_xattrs(mode: int, names: Iterable[str]) -> None:
    """Raise EPERM for a `user.` xattr on an object that cannot have one."""
    for key in names:
        if key.startswith("user.") and not takes_user_xattrs(mode):
            raise fail(errno.EPERM, key)
