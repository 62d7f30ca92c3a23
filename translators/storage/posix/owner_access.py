"""Temporary permissions for healing in an unprivileged brick.

A mode such as 0444 also restricts the file's owner, but a healer must still write the file. If the kernel refuses an
internal call (a negative pid), the owner's permission bits are added for the duration of the fop. The original mode is
recorded first, so that the next start can restore it after a crash.
"""

from __future__ import annotations

import os
import stat as mode_bits
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any, TypeVar, cast

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Loc

from .brick import Brick
from .places import Found

F = TypeVar("F", bound=Callable[..., Any])


def retry_with_owner_access(fop: F) -> F:
    """Decorate a fop so that an internal call that the kernel refuses is retried with owner permissions added.

    The fop must do its work when it is called, not when it is awaited. An error that suggests a disk failure also
    triggers an early health check.
    """

    @wraps(fop)
    def retrying(self: Any, call: Call, *args: Any, **kwargs: Any) -> Any:
        try:
            return fop(self, call, *args, **kwargs)
        except PermissionError:
            brick: Brick = self.node.brick
            if call.pid >= 0 or brick.privileged:
                raise
        except OSError as error:
            if self.node.calls_for_check(error):
                self.node.brick.when_astray()
            raise
        with with_owner_access(brick, _objects(args)):
            return fop(self, call, *args, **kwargs)

    return cast(F, retrying)


def _objects(args: tuple[Any, ...]) -> list[Gfid]:
    """Return the gfids in a fop's arguments, including the parent of each loc."""
    named: list[Gfid] = []
    for argument in args:
        if isinstance(argument, Loc):
            named += [argument.parent, argument.gfid]
        elif isinstance(argument, Fd | Found):
            named.append(argument.gfid)
    return [gfid for gfid in dict.fromkeys(named) if gfid != NULL_GFID]


@contextmanager
def with_owner_access(brick: Brick, gfids: list[Gfid]) -> Iterator[None]:
    """Temporarily give the owner read, write and search permission on those objects that the brick's user owns."""
    lent: list[Gfid] = []
    try:
        for gfid in gfids:
            if _lend(brick, gfid):
                lent.append(gfid)
        yield
    finally:
        for gfid in lent:
            take_back(brick, gfid)


def _lend(brick: Brick, gfid: Gfid) -> bool:
    found = brick.find(gfid)
    mode = mode_bits.S_IMODE(found.st.st_mode)
    wider = mode | (0o700 if found.is_dir else 0o600)
    if wider == mode or found.is_symlink or found.st.st_uid != os.geteuid():
        return False
    brick.metadata.lend(gfid, mode, wider)
    brick.chmod(found.dir_fd, found.name, wider)
    return True


def take_back(brick: Brick, gfid: Gfid) -> None:
    """Restore the original mode, unless the object is gone or its mode has changed since."""
    mode, wider = brick.metadata.lent()[gfid]
    with suppress(OSError):
        found = brick.find(gfid)
        if mode_bits.S_IMODE(found.st.st_mode) == wider:
            brick.chmod(found.dir_fd, found.name, mode)
    brick.metadata.taken_back(gfid)
