"""A key-value store that uses majority quorums. `without` plants a bug."""

import random

import anyio

NOTHING = (0, 0, b"")


class Quorum:
    without = ""

    def __init__(self, disks):
        self.disks, self.majority = disks, len(disks) // 2 + 1

    async def put(self, key, value):
        number, _, _ = max(await self.call_majority(self.read, key))
        await self.call_majority(self.write, key, (number + 1, random.getrandbits(20), value))

    async def get(self, key):
        if self.without == "majority reads":
            return (await self.read(self.disks[0], key))[2] or None
        newest = max(await self.call_majority(self.read, key))
        if newest != NOTHING and self.without != "writing back":
            await self.call_majority(self.write, key, newest)
        return newest[2] or None

    async def call_majority(self, call, *args):
        """Call all disks, and return the first replies of a majority."""
        replies, enough = [], anyio.Event()

        async def one(disk):
            try:
                replies.append(await call(disk, *args))
            except OSError:
                return
            if len(replies) == self.majority:
                enough.set()

        with anyio.move_on_after(20):
            async with anyio.create_task_group() as tasks:
                for disk in self.disks:
                    tasks.start_soon(one, disk)
                await enough.wait()
                tasks.cancel_scope.cancel()
        if len(replies) < self.majority:
            raise OSError("too few disks answer")
        return replies

    async def read(self, disk, key):
        """Return the newest version as (number, id, value)."""
        versions = [name.split(".")[1:] for name in await disk.listdir("/") if name.startswith(f"{key}.")]
        if not versions:
            return NOTHING
        number, id = max((int(number), int(id)) for number, id in versions)
        return number, id, await disk.read_bytes(f"{key}.{number}.{id}")

    async def write(self, disk, key, version):
        """Store each version in its own file, since two clients that replace one file could undo each other's write."""
        number, id, value = version
        new = f"new-{random.getrandbits(60)}"
        async with disk.open(new, "wb") as file:
            await file.write(value)
            await file.fsync()
        await disk.rename(new, f"{key}.{number}.{id}")
        if self.without != "fsync of the name":
            await disk.fsync("/")


def broken(without):
    return type("Quorum", (Quorum,), {"without": without})
