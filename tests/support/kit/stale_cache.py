"""A translator that caches replies for too long."""

from typing import Any

from volgraph.graph import FOPS, Data, FopKind, Translator


class Remembers(Translator):
    """Forget what was read when a change begins, but not what is read while it goes on."""

    def __init__(self, name: str, children: list[Translator]) -> None:
        super().__init__(name, children)
        self.known: dict[Any, Data] = {}

    async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
        asked = fd.gfid, size, offset
        if asked not in self.known:
            self.known[asked] = await self.child.readv(call, fd, size, offset, flags)
        return self.known[asked]

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if FOPS[fop.__name__] is FopKind.DATA:
            self.known.clear()
        return super().relay(fop, *args, **kwargs)
