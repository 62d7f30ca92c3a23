"""From a request of the kernel to the function that answers it."""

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
"""Returns the answer. An errno that each new file meets is returned, too, as raising it takes longer."""


def answering(session: Session) -> dict[int, Answering]:
    """One function for each request that becomes fops. Any other is ENOSYS: the kernel does without, and does not ask
    again."""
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
