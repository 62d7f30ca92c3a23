"""A brick that keeps to the size of a listing, as those of GlusterFS do."""

from volgraph.graph import Call, Entries, Entry, Fd, Translator

ENTRY_BYTES = 208
"""What an entry takes there, besides its name."""


class ExactPages(Translator):
    """If not even the next name fits, the answer has none, though more are to come."""

    async def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        return cut(await self.child.readdir(call, fd, size, offset), size)

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        return cut(await self.child.readdirp(call, fd, size, offset), size)


def cut(page: Entries, size: int) -> Entries:
    fitting: list[Entry] = []
    for entry in page.entries:
        size -= ENTRY_BYTES + len(entry.name)
        if size < 0:
            return Entries(fitting)
        fitting.append(entry)
    return page
