"""A copy of a tree that is updated only from the paths that a watch reports."""

import errno
import posixpath
import stat

import anyio


async def read_tree(vol, path):
    """Return the mode and contents of everything at or below `path`."""
    try:
        mode = (await vol.lstat(path)).st_mode
        tree = {path: (mode, await vol.read_bytes(path) if stat.S_ISREG(mode) else None)}
        names = await vol.listdir(path) if stat.S_ISDIR(mode) else ()
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return {path: "conflict"}
    for name in names:
        tree |= await read_tree(vol, posixpath.join(path, name))
    return tree


class TreeCopy:
    def __init__(self, vol, top):
        self.vol, self.top = vol, top
        self.tree, self.reported = {}, []

    async def follow(self, *, task_status=anyio.TASK_STATUS_IGNORED):
        async with self.vol.watch(self.top) as changes:
            self.tree, unread = await read_tree(self.vol, self.top), set()
            task_status.started()
            while True:
                paths = await changes.get(1 if unread else None)
                self.reported += sorted(paths)
                unread = {path for path in sorted(unread | paths) if not await self._reread(path)}

    async def _reread(self, path):
        try:
            found = await read_tree(self.vol, path)
        except OSError:
            return False
        below = posixpath.join(path, "")
        self.tree = {key: value for key, value in self.tree.items() if not f"{key}/".startswith(below)} | found
        return "conflict" not in found.values()
