"""Attribute changes for fault sweeps."""

import errno
from collections.abc import Awaitable, Callable

from tests.support.simulation.operations import by_path
from volgraph.graph import Fd, NewAttributes, Translator, XattropKind
from volgraph.testing.sweeps.invariants import Value
from volgraph.testing.sweeps.operations import CALL, FILE, OLD, PATH, Look, Operation, Perform, a_file, contents

XATTR = "user.note"
UPPER_KEY = "trusted.upper"
"""The counter key of a cluster translator above, which afr treats as an ordinary xattr."""
ONE = b"\0\0\0\1\0\0\0\0\0\0\0\0"
SHORTER = NewAttributes(size=4, mode=0o600)


async def file_with_xattr(top: Translator) -> Fd:
    fd = await a_file(top)
    await top.setxattr(CALL, FILE, {XATTR: b"old"})
    return fd


async def mode(top: Translator) -> Value:
    return b"%o" % ((await top.lookup(CALL, PATH)).iatt.mode & 0o777)


def xattr(name: str) -> Look:
    async def look(top: Translator) -> Value:
        try:
            return bytes((await top.getxattr(CALL, FILE, name)).values[name])
        except OSError as error:
            if error.errno == errno.ENODATA:
                return None
            raise

    return look


async def contents_and_mode(top: Translator) -> Value:
    return b"%b %b" % (await contents(top) or b"", await mode(top) or b"")


async def set_mode_twice(top: Translator, fd: Fd) -> object:
    """The second call sets the same mode, and finds the pending counters that the first has left."""
    await top.setattr(CALL, FILE, NewAttributes(mode=0o600))
    return await top.setattr(CALL, FILE, NewAttributes(mode=0o600))


def by_fd(change: Callable[[Translator, Fd], Awaitable[object]]) -> Perform:
    async def perform(top: Translator, fd: Fd) -> object:
        return await change(top, fd)

    return perform


SETATTR = Operation(
    "setattr", a_file, by_path(lambda top: top.setattr(CALL, FILE, NewAttributes(mode=0o600))), mode, b"644", b"600"
)
FSETATTR = Operation(
    "fsetattr",
    a_file,
    by_fd(lambda top, fd: top.fsetattr(CALL, fd, NewAttributes(mode=0o600))),
    mode,
    b"644",
    b"600",
)
SETATTR_TWICE = Operation("setattr twice", a_file, set_mode_twice, mode, b"644", b"600", locks_again=True, twice=True)
SETXATTR = Operation(
    "setxattr",
    file_with_xattr,
    by_path(lambda top: top.setxattr(CALL, FILE, {XATTR: b"new"})),
    xattr(XATTR),
    b"old",
    b"new",
)
REMOVEXATTR = Operation(
    "removexattr",
    file_with_xattr,
    by_path(lambda top: top.removexattr(CALL, FILE, XATTR)),
    xattr(XATTR),
    b"old",
    None,
)
XATTROP = Operation(
    "xattrop of another's key",
    a_file,
    by_path(lambda top: top.xattrop(CALL, FILE, XattropKind.ADD_ARRAY, {UPPER_KEY: ONE})),
    xattr(UPPER_KEY),
    None,
    ONE,
)
FSETXATTR = Operation(
    "fsetxattr",
    file_with_xattr,
    by_fd(lambda top, fd: top.fsetxattr(CALL, fd, {XATTR: b"new"})),
    xattr(XATTR),
    b"old",
    b"new",
)
FREMOVEXATTR = Operation(
    "fremovexattr",
    file_with_xattr,
    by_fd(lambda top, fd: top.fremovexattr(CALL, fd, XATTR)),
    xattr(XATTR),
    b"old",
    None,
)
FXATTROP = Operation(
    "fxattrop of another's key",
    a_file,
    by_fd(lambda top, fd: top.fxattrop(CALL, fd, XattropKind.ADD_ARRAY, {UPPER_KEY: ONE})),
    xattr(UPPER_KEY),
    None,
    ONE,
)


def of_size_and_mode(name: str, perform: Perform) -> Operation:
    """afr runs this as two transactions, one for data and one for metadata."""
    before, halfway, after = OLD + b" 644", OLD[:4] + b" 644", OLD[:4] + b" 600"
    return Operation(name, a_file, perform, contents_and_mode, before, after, between=(halfway,), twice=True)


SETATTR_WITH_SIZE = of_size_and_mode("setattr of size and mode", by_path(lambda top: top.setattr(CALL, FILE, SHORTER)))
FSETATTR_WITH_SIZE = of_size_and_mode(
    "fsetattr of size and mode", by_fd(lambda top, fd: top.fsetattr(CALL, fd, SHORTER))
)

CHANGES_OF_ATTRIBUTES = (
    *(SETATTR, SETATTR_TWICE, FSETATTR, SETATTR_WITH_SIZE, FSETATTR_WITH_SIZE),
    *(SETXATTR, FSETXATTR, REMOVEXATTR, FREMOVEXATTR, XATTROP, FXATTROP),
)
