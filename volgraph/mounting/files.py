"""Handlers for requests on open files."""

from __future__ import annotations

import errno
import os

from volgraph.graph import SEEK_DATA, SEEK_HOLE, Buffer, Fd, fail
from volgraph.graph.lazy_attrs import define

from . import kernel
from .callers import Caller
from .locks import Locks
from .nodes import Node, OpenFile
from .session import Session
from .shared_memory import SharedMemory

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16
"""Flags of fallocate(2)."""
COPIED_AT_ONCE = 16 << 20
"""Maximum number of bytes that one request copies, so that other requests are not starved."""
SOUGHT = {os.SEEK_DATA: SEEK_DATA, os.SEEK_HOLE: SEEK_HOLE}


@define(eq=False)
class Files:
    session: Session
    locks: Locks
    memory: SharedMemory

    async def open(self, caller: Caller, node: Node, body: bytes) -> bytes:
        flags = kernel.OPEN.unpack_from(body)[0] & kernel.FLAGS_OF_FILES
        fd = Fd(node.gfid, flags)
        try:
            await self.session.top.open(caller.brief, node.loc, flags, fd)
        except OSError as error:
            shared = _that_can(node, flags)
            if error.errno != errno.ESTALE or shared is None:
                raise
            fd = shared.fd  # the file is unlinked and is being reopened through /proc/self/fd
        return await self.memory.opened(caller, node, fd)

    async def read(self, caller: Caller, node: Node, body: bytes) -> Buffer:
        """Read the whole range, because the kernel treats a short reply as the end of the file."""
        number, offset, size, *_ = kernel.IO.unpack_from(body)
        top, fd = self.session.top, self.session.nodes.file(number).fd
        reply = await top.readv(caller.brief, fd, size, offset)
        if len(reply.data) == size or reply.end or not reply.data:
            return reply.data
        pieces, done = [reply.data], len(reply.data)
        while done < size and not reply.end and reply.data:
            reply = await top.readv(caller.brief, fd, size - done, offset + done)
            pieces.append(reply.data)
            done += len(reply.data)
        return b"".join(pieces)

    async def write(self, caller: Caller, node: Node, body: Buffer) -> bytes:
        """Write the data at the end of `body`.

        For page cache writeback, the kernel ignores the count in the reply and never resends the rest. A partial write
        must then be reported as an error.
        """
        number, offset, size, how, _, flags, _ = kernel.IO.unpack_from(body)
        flags = 0 if how & kernel.WRITE_FROM_CACHE else flags & kernel.FLAGS_OF_WRITES
        file, data, top = self.session.nodes.file(number), body[kernel.IO.size :], self.session.top
        file.node.written, fd = True, file.fd
        done = 0
        while done < size:
            try:
                rest = data[done:] if done else data
                reply = await top.writev(caller.brief, fd, rest, offset + done, flags)
                if not reply.count:
                    raise fail(errno.EIO, f"{done} of {size} bytes written")
            except OSError:
                if done and not how & kernel.WRITE_FROM_CACHE:
                    break  # the next write will get the same error
                raise
            done += reply.count
        return kernel.WRITTEN.pack(done, 0)

    async def flush(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Handle a close: report write errors and release the process's fcntl locks.

        If the file was neither written nor locked, the fop is skipped. `touch`, for example, closes each file twice.
        """
        number, _, _, owner = kernel.FLUSH.unpack_from(body)
        file = self.session.nodes.file(number)
        if (file.writable and file.node.written) or node.locked:
            await self.locks.flush(caller, file, owner)
        return b""

    async def release(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Release an open file after its last reference is closed."""
        number, _, how, owner = kernel.RELEASE.unpack_from(body)
        file = self.session.nodes.file(number)
        try:
            if how & kernel.RELEASE_FLOCK:
                await self.locks.give_back_flock(caller, file, owner)
        finally:
            for fd in self.memory.closed(file):
                self.locks.released(fd)
        return b""

    async def fsync(self, caller: Caller, node: Node, body: bytes) -> bytes:
        number, flags, _ = kernel.FSYNC.unpack_from(body)
        await self.session.top.fsync(caller.brief, self.session.nodes.file(number).fd, flags & kernel.FSYNC_DATA)
        return b""

    async def fallocate(self, caller: Caller, node: Node, body: bytes) -> bytes:
        number, offset, length, mode, _ = kernel.FALLOCATE.unpack_from(body)
        file, call, top = self.session.nodes.file(number), caller.brief, self.session.top
        file.node.written, fd = True, file.fd
        if mode == PUNCH_HOLE | KEEP_SIZE:
            await top.discard(call, fd, offset, length)
        elif mode == ZERO_RANGE:
            await top.zerofill(call, fd, offset, length)
        elif mode == ZERO_RANGE | KEEP_SIZE:
            await self._zero_up_to_the_end(caller, fd, offset, length)
        elif mode in (0, KEEP_SIZE):
            await top.fallocate(call, fd, mode, offset, length)
        else:
            raise fail(errno.EOPNOTSUPP, f"fallocate with mode {mode}")
        await self.session.sync_inode(file.node)
        return b""

    async def _zero_up_to_the_end(self, caller: Caller, fd: Fd, offset: int, length: int) -> None:
        """Zero a range without changing the file's size, which zerofill alone would extend."""
        top = self.session.top
        size = (await top.fstat(caller.full, fd)).iatt.size
        if offset < size:
            await top.zerofill(caller.brief, fd, offset, min(length, size - offset))
        if offset + length > size:
            await top.fallocate(caller.brief, fd, KEEP_SIZE, offset, length)

    async def lseek(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Find data or a hole. A file that may have dirty pages is reported as all data.

        The kernel writes such pages back before fallocate, copy_file_range, fsync and O_DIRECT, but not before lseek.
        A hole on the bricks may therefore hold data, which `cp` and `tar -S` would skip.
        """
        number, offset, whence, _ = kernel.LSEEK.unpack_from(body)
        if whence not in SOUGHT:
            raise fail(errno.EINVAL, f"whence {whence}")
        top, fd = self.session.top, self.session.nodes.file(number).fd
        if not node.may_have_dirty_pages:
            return kernel.SOUGHT.pack((await top.seek(caller.brief, fd, offset, SOUGHT[whence])).offset)
        size = (await top.fstat(caller.full, fd)).iatt.size
        if offset >= size:
            raise fail(errno.ENXIO, f"offset {offset}")
        return kernel.SOUGHT.pack(offset if whence == os.SEEK_DATA else size)

    async def copy_file_range(self, caller: Caller, node: Node, body: bytes) -> bytes:
        source, start, _, target, end, length, _ = kernel.COPY_FILE_RANGE.unpack_from(body)
        files = self.session.nodes.file(source), self.session.nodes.file(target)
        files[1].node.written = True
        length = min(length, COPIED_AT_ONCE)
        reply = await self.session.top.copy_file_range(caller.brief, files[0].fd, start, files[1].fd, end, length)
        await self.session.sync_inode(files[1].node)
        return kernel.WRITTEN.pack(reply.count, 0)


def _that_can(node: Node, flags: int) -> OpenFile | None:
    """Return an open file whose access mode covers that of `flags`, or None."""
    wanted = flags & os.O_ACCMODE
    return next((file for file in node.opened if file.fd.flags & os.O_ACCMODE in (wanted, os.O_RDWR)), None)
