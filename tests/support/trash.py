"""Operations that destroy a file's contents, and helpers to inspect the trash."""

import stat
import struct

from volgraph.testing.in_place import write_in_place

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def acl(user):
    """Return an ACL that admits the owner and `user`, but not the owning group, although the mode is 0770."""
    entries = [(1, 7, -1), (2, 7, user), (4, 0, -1), (16, 7, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


async def snapshot(vol, top="/"):
    """Return, by path, everything that a restore must bring back, including which paths are links to one file."""
    found, names, todo = {}, {}, [top]
    while todo:
        path = todo.pop()
        st = await vol.lstat(path)
        found[path] = state = [st.st_mode, st.st_uid, st.st_gid, names.setdefault(st.st_ino, path)]
        if stat.S_ISLNK(st.st_mode):
            state.append(await vol.readlink(path))
            continue
        keys = [key for key in await vol.listxattr(path) if key.startswith(("user.", "system."))]
        state.append({key: await vol.getxattr(path, key) for key in keys})
        if stat.S_ISDIR(st.st_mode):
            todo += sorted([each.path async for each in vol.scandir(path)])
        else:
            state += [st.st_nlink, st.st_mtime_ns, await vol.read_bytes(path)]
    return found


async def trashed_files(vol, path="/"):
    """Return the path and contents of each file in the trash, oldest first."""
    return [(each.path, await vol.read_bytes(each.location)) for each in await vol.list_trash(path) if not each.is_dir]


async def replace(vol, path):
    await vol.write_bytes("/temporary", b"new")
    await vol.rename("/temporary", path)


async def overwrite(vol, path):
    async with vol.open(path, "r+b") as file:
        await file.write(b"N")
        await file.write(b"E")


LOSSES = {
    "unlink": lambda vol, path: vol.unlink(path),
    "rename": replace,
    "rewrite": lambda vol, path: vol.write_bytes(path, b"new"),
    "rewrite in place": lambda vol, path: write_in_place(vol, path, b"new"),
    "truncate": lambda vol, path: vol.truncate(path, 1),
    "overwrite": overwrite,
}
