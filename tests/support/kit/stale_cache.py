"""A translator that caches replies for too long."""

from typing import Any

from volgraph.graph import FOPS, Data, FopKind, Translator


class StaleCache(Translator):
    """Invalidates its cache when a change begins, and so keeps stale data that is read during the change."""

    def __init__(self, name: str, children: list[Translator]) -> None:
        super().__init__(name, children)
        self.known: dict[Any, Data] = {}

    async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
        key = fd.gfid, size, offset
        if key not in self.known:
            self.known[key] = await self.child.readv(call, fd, size, offset, flags)
        return self.known[key]

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if FOPS[fop.__name__] is FopKind.DATA:
            self.known.clear()
        return super().relay(fop, *args, **kwargs)
