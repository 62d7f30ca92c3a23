"""A translator that enforces the size limit of readdir, as GlusterFS bricks do."""

from volgraph.graph import Call, Entries, Entry, Fd, Translator

ENTRY_BYTES = 208
"""The size of an entry in GlusterFS, without its name."""


class ExactPages(Translator):
    """Returns an empty page, without the end flag, if the next entry does not fit."""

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
