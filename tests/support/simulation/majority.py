"""A replicator that shares no code with afr: fops need a majority, and reads use the copy with the latest mtime."""

import errno

import attrs

from volgraph import Translator, fail
from volgraph.graph import Call, ChildDown, ChildUp, Loc, NewAttributes, State, fan_out


@attrs.define(eq=False)
class Majority(Translator):
    children_allowed = (3, 3)

    one_suffices: str = attrs.field(default="", kw_only=True)
    """Plants a bug: one replica can acknowledge this fop."""

    def notify(self, event):
        states = [child.state for child in self.children]
        if not isinstance(event, ChildUp | ChildDown):
            super().notify(event)
        elif states.count(State.UP) >= 2:
            self.rise(ChildUp(self))
        elif states.count(State.DOWN) >= 2:
            self.rise(ChildDown(self, "no quorum"))

    async def relay(self, fop, call, *args):
        name = fop.__name__
        if name in ("readv", "fstat", "stat"):
            copies = await self._replies("stat" if name == "stat" else "fstat", call, args[0])
            return await getattr(max(copies, key=lambda child: copies[child].iatt.mtime_ns), name)(call, *args)
        if name == "lookup" and args[0].name:
            await self._create_missing(Loc(parent=args[0].parent, name=args[0].name))
        replies = [*(await self._replies(name, call, *args)).values()]
        return max(replies, key=lambda reply: reply.iatt.mtime_ns) if name == "lookup" else replies[0]

    async def _replies(self, name, *args):
        outcomes = await fan_out(self.children, getattr(Translator, name), *args)
        replies = {child: each.reply for child, each in zip(self.children, outcomes, strict=True) if not each.error}
        if len(replies) < (1 if name == self.one_suffices else 2):
            codes = [each.errno for each in outcomes if each.error]
            raise fail(next((code for code in codes if codes.count(code) >= 2), errno.EIO))
        return replies

    async def _create_missing(self, loc):
        outcomes = await fan_out(self.children, Translator.lookup, Call(), loc)
        found = next((each.reply.iatt for each in outcomes if not each.error), None)
        missing = [child for child, each in zip(self.children, outcomes, strict=True) if each.errno == errno.ENOENT]
        if found and missing:
            await fan_out(missing, Translator.mknod, Call(xdata={"gfid-req": found.gfid}), loc, found.mode, 0, 0)
            await fan_out(missing, Translator.setattr, Call(), Loc(found.gfid), NewAttributes(mtime_ns=1))
