"""The table that maps FUSE requests to their handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from volgraph.graph import Buffer

from .attributes import Attributes
from .callers import Caller
from .directories import Directories
from .files import Files
from .kernel import Request
from .locks import Locks
from .names import Names
from .nodes import Node
from .session import Session
from .shared_memory import SharedMemory

Answering: TypeAlias = Callable[[Caller, Node, Any], Awaitable[Buffer | int]]
"""A handler. It returns the reply body, or an errno that every new file encounters, because raising is slower."""


def answering(session: Session) -> dict[int, Answering]:
    """Return the handler for each request that needs fops.

    Unsupported requests get ENOSYS, after which the kernel does without them and never sends them again.
    """
    attributes, directories, locks, memory = (
        Attributes(session),
        Directories(session),
        Locks(session),
        SharedMemory(session),
    )
    names, files = Names(session, memory), Files(session, locks, memory)
    return {
        Request.LOOKUP: names.lookup,
        Request.GETATTR: attributes.getattr,
        Request.SETATTR: attributes.setattr,
        Request.READLINK: names.readlink,
        Request.SYMLINK: names.symlink,
        Request.MKNOD: names.mknod,
        Request.MKDIR: names.mkdir,
        Request.UNLINK: names.unlink,
        Request.RMDIR: names.rmdir,
        Request.RENAME: names.rename,
        Request.RENAME2: names.rename2,
        Request.LINK: names.link,
        Request.CREATE: names.create,
        Request.OPEN: files.open,
        Request.READ: files.read,
        Request.WRITE: files.write,
        Request.FLUSH: files.flush,
        Request.RELEASE: files.release,
        Request.FSYNC: files.fsync,
        Request.FALLOCATE: files.fallocate,
        Request.LSEEK: files.lseek,
        Request.COPY_FILE_RANGE: files.copy_file_range,
        Request.STATFS: attributes.statfs,
        Request.GETXATTR: attributes.getxattr,
        Request.LISTXATTR: attributes.listxattr,
        Request.SETXATTR: attributes.setxattr,
        Request.REMOVEXATTR: attributes.removexattr,
        Request.OPENDIR: directories.opendir,
        Request.READDIR: directories.readdir,
        Request.READDIRPLUS: directories.readdirplus,
        Request.RELEASEDIR: directories.releasedir,
        Request.FSYNCDIR: directories.fsyncdir,
        Request.GETLK: locks.getlk,
        Request.SETLK: locks.setlk,
        Request.SETLKW: locks.setlkw,
    }
