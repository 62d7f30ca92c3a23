"""A quota on `ChangeHook`: volgraph cp --plugin quota:Quota FILE SPEC:/ with `type features/quota` in the spec."""

import errno

import attrs

from volgraph import fail, option
from volgraph.graph.options import Converted, size
from volgraph.translators.base import ChangeHook


@attrs.define(eq=False)
class Quota(ChangeHook):
    """Limit the total size of all files. It must see every change, so put it in the server if there are clients."""

    limit: Converted[int] = option(size(), help="the most bytes that all files may hold")
    used: int | None = attrs.field(init=False, default=None)

    async def around(self, change, apply):
        async with self.locked("usage"):
            if self.used is None:
                self.used = await self.count_bytes()
            exceeds = change.growth > 0 and self.used + change.growth > self.limit
            if exceeds and not change.call.internal:  # a heal is counted, but never refused
                raise fail(errno.EDQUOT, change.path)
            used, self.used = self.used, None  # a failed change may be partly applied: count again
            reply = await apply()
            self.used = used + change.growth
            return reply
