"""The source of `cp --copy`: one replica, read without the mirror that would refuse an incomplete file."""

from __future__ import annotations

import errno
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from volgraph.graph import Call, Gfid, Graph, Loc, children_first
from volgraph.graph.lazy_attrs import define, field
from volgraph.volspec.errors import printable

from ..copying.volume_tree import VolumeReader, VolumeTree
from ..healing.distributed import leads_to


def marks_of_parts(graph: Graph, copy: str) -> list[str]:
    """Return the xattr keys with which the mirrors above a replica flag an incomplete file."""
    from volgraph.translators import Afr
    from volgraph.translators.cluster.afr.changelog import Field

    above = [afr for afr in graph.find(Afr) if any(each.name == copy for each in children_first(afr)[:-1])]
    return [Field.INCOMPLETE.key(afr.name) for afr in above]


@define
class OneCopy(VolumeTree):
    """The tree of one replica.

    An incomplete file is copied, as it may be all that is left, but with a warning, as it may look complete. A
    distribute link file is refused, because it would look like an empty file.
    """

    marks: Sequence[str] = ()
    parts: int = field(init=False, default=0)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[VolumeReader]:
        async with VolumeTree.reading(self, path, follow) as reader:
            if not reader.size and (place := await leads_to(self.volume.graph.top, Loc(reader.file._fd.gfid))):
                told = f"{self.volume.graph.top.name} has only a link to this file, which stands on {place}"
                raise OSError(errno.ENODATA, f"{told}: read it with --copy {place}", self.named(path))
            if self.marks and await self._is_part(reader.file._fd.gfid):
                self.parts += 1
                told = f"{self.named(path)}: {self.volume.graph.top.name} may have only a part of this file"
                print(printable(f"volgraph: {told}: check it, or get it from another copy"), file=sys.stderr)
            yield reader

    async def _is_part(self, gfid: Gfid) -> bool:
        with suppress(OSError):  # the reads will report any error
            found = await self.volume.graph.top.lookup(Call(xdata=dict.fromkeys(self.marks, 1)), Loc(gfid))
            values = map((found.xdata or {}).get, self.marks)
            return any(isinstance(value, bytes) and any(value) for value in values)
        return False
