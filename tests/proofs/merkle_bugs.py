"""Variants of the Merkle replicator, each with one bug."""

import contextlib
import errno
from collections.abc import Callable

from tests.proofs.merkle import EMPTY, OBJECTS_GFID, Head, Merkle, Transaction, generation_in
from volgraph.graph import Translator


class HeadsSortedByName(Transaction):
    """Compares heads by marker name, so epoch 9 beats epoch 10."""

    def newest(self, heads):
        return max(heads, key=lambda head: head.marker, default=Head())


class RepairKeepsEpoch(Transaction):
    """Writes a minority's head back under its own epoch, which a failed change with a higher one can still beat."""

    async def repair(self):
        async def copy_head(child):
            if child not in self.holders():
                await self.add_marker(child, self.head.marker)

        await self.on_replicas(copy_head)


class DedupSkipsSync(Transaction):
    """Syncs the objects directory only if it wrote an object, although existing entries may not be durable."""

    async def store_objects(self, child):
        await self.make_objects_directory(child)
        missing = [address for address in self.staged if not await self.has_object(child, address)]
        for address in missing:
            await self.write_object(child, address, self.staged[address])
        if missing:
            await self.sync_directory(child, OBJECTS_GFID)


class MarkSkipsOldDirectories(Transaction):
    """Does not trace directories that survived an earlier collection, although the sweep covers all generations."""

    async def mark(self, address, live):
        if address != EMPTY and generation_in(address) < self.generation(self.head.epoch) - 1:
            live[address] = None
        else:
            await super().mark(address, live)


class ReconnectKeepsLock(Transaction):
    """Waits for a call to fail instead of dropping a disconnected replica, so a quick reconnect hides the lost lock."""

    def connection_lost(self, child, reason):
        pass


class OneCopySuffices(Transaction):
    """Publishes once any replica has the new objects, because the others can fetch them later."""

    async def store_staged(self):
        copies = 0
        for child in list(self.replicas):
            with contextlib.suppress(OSError):
                await self.store_objects(child)
                copies += 1
        if not copies:
            raise OSError(errno.ENOTCONN, f"{self.node.name} could not store its objects")


class RepeatedChunksCollapse(Transaction):
    """Joins the distinct chunks that it fetched, so a chunk that occurs twice in a file is returned once."""

    async def assemble(self, addresses):
        chunks = {address: await self.fetch(address) for address in dict.fromkeys(addresses)}
        return b"".join(chunks.values())


class RetryAfterLostQuorum(Merkle):
    """Repeats a fop that lost its quorum, although its head may have been published."""

    async def transact(self, method, args, kwargs):
        try:
            return await super().transact(method, args, kwargs)
        except OSError as error:
            if error.errno != errno.ENOTCONN:
                raise
        return await super().transact(method, args, kwargs)


def factory_with(transaction):
    class Variant(Merkle):
        transaction_class = transaction

    return lambda bricks: Variant("merkle", bricks)


BUGS: dict[str, Callable[[list[Translator]], Translator]] = {
    "heads-sorted-by-name": factory_with(HeadsSortedByName),
    "repair-keeps-epoch": factory_with(RepairKeepsEpoch),
    "dedup-skips-sync": factory_with(DedupSkipsSync),
    "mark-skips-old-directories": factory_with(MarkSkipsOldDirectories),
    "reconnect-keeps-lock": factory_with(ReconnectKeepsLock),
    "one-copy-suffices": factory_with(OneCopySuffices),
    "repeated-chunks-collapse": factory_with(RepeatedChunksCollapse),
    "retry-after-lost-quorum": lambda bricks: RetryAfterLostQuorum("merkle", bricks),
}
