"""A minimal leaf translator, with one synchronous and one asynchronous fop."""

from typing import Any

import anyio.lowlevel
import attrs

from volgraph.graph import (
    NULL_GFID,
    Attributes,
    Call,
    ChildDown,
    ChildUp,
    Event,
    Fd,
    Iatt,
    Loc,
    ParentUp,
    ReadyReply,
    ReplyFuture,
    Stat,
    Translator,
)


@attrs.define(eq=False)
class Leaf(Translator):
    """Replies to stat immediately with `size`, and to fstat when `later` is settled."""

    size: int = 0
    startup: str = "up"
    log: list[str] = attrs.field(factory=list)
    later: ReplyFuture[Attributes] = attrs.field(factory=ReplyFuture)
    children_allowed = (0, 0)

    async def start(self) -> None:
        self.log.append(f"start {self.name}")
        if self.startup == "fail":
            raise OSError(5, "no disk")
        await anyio.lowlevel.checkpoint()

    async def stop(self) -> None:
        self.log.append(f"stop {self.name}")

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp) and self.startup == "up":
            self.rise(ChildUp(self))
        elif isinstance(event, ParentUp) and self.startup == "down":
            self.rise(ChildDown(self, "says so"))

    def stat(self, call: Call, loc: Loc) -> ReadyReply[Attributes]:
        return ReadyReply(attributes(self.size))

    def fstat(self, call: Call, fd: Fd) -> ReplyFuture[Attributes]:
        return self.later


def attributes(size: int) -> Attributes:
    return Attributes(Iatt(NULL_GFID, Stat(st_size=size)))


@attrs.define(eq=False)
class Pair(Translator):
    """A node with two children that only forwards events."""

    children_allowed = (2, 2)

    def notify(self, event: Any) -> None:
        if event.rises:
            self.rise(event)
        else:
            super().notify(event)
