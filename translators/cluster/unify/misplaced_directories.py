"""Move directories that a child has at an old path, for example after it was restored from a backup.

Files are found by the gfid of their directory, so they are readable in the meantime. But the old parent directory
cannot be removed, and the child cannot be drained.
"""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import Gfid, Loc, Translator
from volgraph.graph.lazy_attrs import define, field

from .directory_heal import explained
from .locking import locked
from .members import Members
from .mirrors_below import why_maybe_old
from .paying import is_at
from .strays import free_names


@define
class MisplacedDirectories:
    """The misplaced directories seen during one walk."""

    members: Members
    found: dict[tuple[Translator, Gfid], Loc] = field(factory=dict)
    """The actual location of each directory that a child has in another place than the namespace."""
    wanted: list[tuple[Translator, Gfid, Loc, bytes]] = field(factory=list)
    """Where children lack directories, with paths. Parents come first, so no directory is moved into itself."""

    async def move(self, failed: Callable[[bytes, Translator, OSError], object]) -> bool:
        """Move the misplaced directories, and return whether there were any.

        If so, another walk may find more, and it recreates the empty directories that were removed to free a name.
        """
        misplaced = [each for each in self.wanted if each[:2] in self.found and not why_maybe_old(each[0])]
        for child, gfid, new, path in misplaced:
            self.members.inodes[gfid].compared = -1
            try:
                await self._move(child, gfid, new)
            except OSError as error:
                failed(path, child, await explained(self.members, child, new.parent, error))
        return bool(misplaced)

    async def _move(self, child: Translator, gfid: Gfid, new: Loc) -> None:
        members, old = self.members, self.found[child, gfid]
        async with locked(members, (old, new)):
            if await is_at(members, members.namespace, gfid, new) and await is_at(members, child, gfid, old):
                for aside in await free_names(members, (child,), new, (gfid,)):  # it may be misplaced as well
                    other = (await child.lookup(members.own_call(), aside)).iatt.gfid
                    self.found[child, other] = aside
                await child.rename(members.own_call(), self.found[child, gfid], new)
