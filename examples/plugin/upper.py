"""A translator in a package of its own."""

from volgraph import Translator
from volgraph.graph import Call, Data, Fd


class Upper(Translator):
    """Upper-case everything that is read.

        volume loud
          type features/upper
          subvolumes brick
        end-volume

    The child keeps the data as they were written. Reads are lossy on purpose: the testing kit accepts that only because
    its payloads leave out `a` to `z`.
    """

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        reply = await self.child.readv(call, fd, size, offset, flags)
        return reply.with_data(bytes(reply.data).upper())
