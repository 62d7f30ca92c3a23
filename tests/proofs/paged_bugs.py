"""Variants of the paged replicator, each with one bug."""

from collections.abc import Callable

from tests.proofs.paged import RESET_INTERVAL, Device, FileSystem, Paged, Replica, pages_in
from volgraph.graph import Translator


class UnsyncedImage(Replica):
    """Skips the sync of the image, because the batch is already durable in the double-write buffer."""

    async def sync_image(self):
        pass


class ReplayByComparison(Replica):
    """Replays only the pages that read back differently, although a failed sync leaves unwritten pages readable."""

    async def replay(self, pages):
        present = await self.read_pages(pages)
        await self.sync_image()
        await self.apply({number: data for number, data in pages.items() if present[number] != data})


class UnbufferedResync(Replica):
    """Copies missed pages directly into the image, on the assumption that an interrupted copy will be repeated."""

    async def catch_up(self, pages, superblock):
        await self.write_pages(pages)
        await self.commit({}, superblock)


class OneSidedBitmap(Device):
    """Copies the pages that a stale replica missed, but not those that a failed change wrote only there."""

    def pages_to_copy(self, stale):
        return pages_in(self.superblock.dirty)


class ResetWhileDegraded(Device):
    """Resets the dirty bitmap if no replica failed in this transaction, and overlooks those that were offline."""

    def may_reset_bitmap(self):
        return self.superblock.age >= RESET_INTERVAL and len(self.replicas) == len(self.members)


class CacheBeforeCommit(Device):
    """Updates the client's page cache at each write, so the cache keeps the pages of a change that fails."""

    def write(self, number, data):
        self.staged[number] = self.cached[number] = data


class LostLockIgnored(Device):
    """Relies on failing calls to drop a child that went down, and so uses it without a lock after a reconnect."""

    def child_down(self, child, reason):
        pass


class UnzeroedReuse(FileSystem):
    """Does not clear an allocated page, which reads as zeros only if it has never been used."""

    def allocate(self):
        return self.take_page()


def variant(**parts):
    node_class = type("Paged", (Paged,), parts)
    return lambda bricks: node_class("paged", bricks)


BUGS: dict[str, Callable[[list[Translator]], Translator]] = {
    "unsynced-image": variant(replica_class=UnsyncedImage),
    "replay-by-comparison": variant(replica_class=ReplayByComparison),
    "unbuffered-resync": variant(replica_class=UnbufferedResync),
    "one-sided-bitmap": variant(device_class=OneSidedBitmap),
    "reset-while-degraded": variant(device_class=ResetWhileDegraded),
    "cache-before-commit": variant(device_class=CacheBeforeCommit),
    "lost-lock-ignored": variant(device_class=LostLockIgnored),
    "unzeroed-reuse": variant(filesystem_class=UnzeroedReuse),
}
