"""A brick that computes SHA-256 checksums, as GlusterFS 10 does."""

import hashlib

from volgraph import Translator


class Fips(Translator):
    """Replies like a brick with `storage.fips-mode-rchecksum on`."""

    async def rchecksum(self, call, fd, offset, length):
        reply = await self.child.rchecksum(call, fd, offset, length)
        data = (await self.child.readv(call, fd, length, offset)).data
        reply.strong, reply.xdata = hashlib.sha256(data).digest(), {"fips-mode-rchecksum": 1}
        return reply
