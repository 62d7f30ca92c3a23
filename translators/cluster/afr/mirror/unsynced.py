"""Acknowledged writes that no fsync has covered yet, so that an fsync fails once if they were lost.

Each write belongs to an *era*, which ends when unsynced data may have been dropped. A write survives the end of its era
only on a *holder*: a trusted replica that has applied it, has not lost power since, and still has a good copy.

- In a strict mirror, the era is part of the file's term. It ends only when no holder was the source of a recovery.
- Otherwise it ends whenever any replica loses power. A replica shows that by a new write verifier, as in NFS, or by
  returning as suspect.

A directory is tracked like a file: its writes are the changes to its entries, and its fsync is `fsyncdir`.

Only the topmost mirror tracks writes, since it can restore what a mirror below has lost.
"""

import errno
from collections import OrderedDict
from collections.abc import Callable, Collection

from attrs import define

from volgraph.graph import Gfid
from volgraph.graph.attempt import forbid_repeat
from volgraph.translators.common.data_loss import FILES_MAX, unpack_verifiers

SUPERSEDED_KEY = "trusted.glusterfs.volgraph-superseded.1"
"""An xattr of an object whose trusted copy a heal has overwritten from a suspect one: the verifiers of that source.

It shows other clients that a holder may have lost their writes without losing power.
"""


@define(eq=False)
class Unsynced:
    """The unsynced writes to one file."""

    first_era: int
    era: int
    """The last era in which the `holders` were known to have all of them."""
    holders: frozenset[int]
    writers: tuple[str, ...] = ()
    """The clients that have made them."""
    count: int = 0


@define(eq=False)
class Loss:
    """A loss of writes to one file. The next fsync reports it, and so does the next of each of the `writers`."""

    writers: set[str]
    is_reported: bool = False


def lost_writes_error(gfid: Gfid) -> OSError:
    return OSError(errno.EIO, "a power loss or a failing disk may have dropped changes since the last fsync", gfid.text)


class UnsyncedWrites:
    """The unsynced writes of one mirror, and the power losses of its replicas."""

    def __init__(self, is_open: Callable[[Gfid], bool]) -> None:
        self._is_open = is_open
        self.files: OrderedDict[Gfid, Unsynced] = OrderedDict()
        self._losses: dict[Gfid, Loss] = {}
        self.era = 0
        """The number of power losses seen, which is the era under the blame rules."""
        self._powered_since: dict[int, int] = {}
        """The era that began with each replica's last power loss."""
        self._verifiers: dict[int, frozenset[bytes]] = {}
        self._first_seen: dict[bytes, int] = {}
        """The era in which each verifier appeared."""
        self._suspect_on: dict[int, int] = {}
        """The connection on which each suspect replica has reported that."""

    # --- power losses ------------------------------------------------------------------------------------------------

    def probed(self, child: int, connection: int, verifiers: object, is_suspect: bool) -> None:
        """Learn from a lookup of a replica's root whether it has lost power. A mirror has a verifier for each brick."""
        old, new = self._verifiers.get(child), frozenset(unpack_verifiers(verifiers))
        suspect_on = self._suspect_on.pop(child, None)
        if is_suspect:
            self._suspect_on[child] = connection
        is_same_loss = suspect_on is not None and old == new and (bool(new) or suspect_on == connection)
        if (old and new and old.isdisjoint(new)) or (is_suspect and not is_same_loss):
            self.era += 1
            self._powered_since[child] = self.era
        self._verifiers[child] = new
        for verifier in new:
            self._first_seen.setdefault(verifier, self.era)

    @property
    def sees_all_losses(self) -> bool:
        """Whether every replica has a verifier, which a GlusterFS brick lacks."""
        return all(self._verifiers.values())

    def verifiers(self, children: Collection[int]) -> bytes:
        """Return the last known verifiers of these replicas, packed."""
        return b"".join(sorted(each for child in children for each in self._verifiers.get(child, ())))

    def were_known(self, verifiers: object, era: int) -> bool:
        """Return whether the power losses that gave rise to these packed verifiers had been seen by that era."""
        return all(self._first_seen.get(each, era + 1) <= era for each in unpack_verifiers(verifiers))

    # --- writes ------------------------------------------------------------------------------------------------------

    def written(self, gfid: Gfid, client: str, era: int, holders: frozenset[int] = frozenset()) -> None:
        """Track a write. `holders` are the trusted replicas with a good copy that have applied it."""
        file = self.files.get(gfid)
        if file is not None and file.era != era and not self._survives(file, era, holders):
            self.lose(gfid)
            file = None
        if file is None:
            if len(self.files) >= FILES_MAX:
                self._evict()
            file = self.files[gfid] = Unsynced(era, era, holders)
        file.era, file.holders, file.count = era, holders, file.count + 1
        self.files.move_to_end(gfid)
        if client not in file.writers:
            file.writers += (client,)

    def synced(self, gfid: Gfid, era: int, holders: frozenset[int] = frozenset()) -> None:
        """Stop tracking a file after a successful sync. Its writes are now either durable or lost."""
        if gfid in self.files and not self._survives(self.files[gfid], era, holders):
            self.lose(gfid)
        self.files.pop(gfid, None)

    def synced_without_lock(self, gfid: Gfid, file: Unsynced, covered: int, are_kept: bool) -> None:
        """Like `synced`, if other calls ran beside the sync. It has covered only that number of writes in `file`."""
        if self.files.get(gfid) is not file:  # another call has found them durable or lost
            return
        if not are_kept:
            self.lose(gfid)
        elif file.count == covered:
            del self.files[gfid]

    def healed(self, gfid: Gfid, source: int, sinks: Collection[int], era: int) -> None:
        """Make the sinks of a heal that began in `era` holders, if its source is one."""
        file = self.files.get(gfid)
        if file is not None and era == self.era and source in (holders := self.remaining_holders(file)):
            file.era, file.holders = era, holders.union(sinks)

    def lose(self, gfid: Gfid, file: Unsynced | None = None) -> None:
        """Record the loss of the writes in `file`, by default of those that are tracked."""
        if (file := file or self.files.pop(gfid, None)) is not None:
            earlier = self._losses.get(gfid)
            self._losses[gfid] = Loss({*file.writers, *(earlier.writers if earlier else ())})

    def take_loss(self, gfid: Gfid, client: str) -> bool:
        """Return whether this client's fsync must fail. A writer that has reconnected may have another name."""
        loss = self._losses.get(gfid)
        if loss is None or (loss.is_reported and client not in loss.writers):
            return False
        forbid_repeat()  # a translator above may raise the ENOTCONN of another step in place of this error
        loss.is_reported = True
        loss.writers.discard(client)
        if not loss.writers:
            del self._losses[gfid]
        return True

    def _survives(self, file: Unsynced, era: int, good: frozenset[int]) -> bool:
        return file.era == era or not self.remaining_holders(file).isdisjoint(good)

    def remaining_holders(self, file: Unsynced) -> frozenset[int]:
        return frozenset(child for child in file.holders if self._powered_since.get(child, 0) <= file.era)

    def _evict(self) -> None:
        for _ in range(2):  # so that the table shrinks again after many files were open
            gfid, file = self.files.popitem(last=False)
            if self._is_open(gfid):
                self.files[gfid] = file
