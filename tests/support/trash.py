"""The ways to lose a file, and a look into the trash."""


async def kept(vol, path="/"):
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
    "truncate": lambda vol, path: vol.truncate(path, 1),
    "overwrite": overwrite,
}
