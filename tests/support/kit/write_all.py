"""A write-all, read-one replicator with planted bugs. It has no changelog, and refuses changes during any outage."""

import errno
import os

import attrs

from volgraph.graph import FOPS, ChildDown, ChildUp, FopKind, State, Translator, fail, fan_out

EVERYWHERE = {
    *(name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)),
    *("fsync", "fsyncdir"),
}


@attrs.define(eq=False)
class WriteAll(Translator):
    children_allowed = (2, None)

    acks_early: str = ""
    """A fop that succeeds if any replica has it."""
    skips: str = ""
    """A fop that only the first replica gets."""
    refuses: tuple[str, ...] = ()

    def notify(self, event):
        if not isinstance(event, ChildUp | ChildDown):
            super().notify(event)
        elif all(child.state is not State.UNKNOWN for child in self.children):
            self.rise(ChildUp(self) if self.online else ChildDown(self, "no replica is online"))

    @property
    def online(self):
        return [child for child in self.children if child.state is State.UP]

    async def relay(self, fop, *args, **kwargs):
        name = fop.__name__
        if name in self.refuses:
            raise fail(errno.EROFS, self.name)
        if not self.online:
            raise fail(errno.ENOTCONN, self.name)
        try:
            if name in EVERYWHERE or (name == "open" and args[2] & (os.O_WRONLY | os.O_RDWR)):
                return await self.change(name, args, kwargs)
        except OSError:
            if name in ("create", "open"):
                self.release(args[-1])
            raise
        return await getattr(self.online[0], name)(*args, **kwargs)

    async def change(self, name, args, kwargs):
        if len(self.online) < len(self.children) and name != self.acks_early:
            raise fail(errno.ENOTCONN, self.name)
        targets = self.children[:1] if name == self.skips else self.children
        outcomes = await fan_out(targets, getattr(Translator, name), *args, **kwargs)
        if name == self.acks_early:
            return max(outcomes, key=lambda outcome: outcome.ok).reply
        if len({outcome.errno for outcome in outcomes}) > 1:
            raise fail(errno.EIO, "the replicas disagree")
        replies = [outcome.reply for outcome in outcomes]
        if name == "writev" and len({reply.count for reply in replies}) > 1:  # the rest of an append would repeat data
            raise fail(errno.EIO, "the replicas have written different amounts")
        return replies[0]
