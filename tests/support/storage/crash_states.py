"""The states in which a power loss may leave a brick that a `RecordingDisk` has recorded, with its sidecar database."""

import os
import random
import sqlite3
from collections.abc import Iterator

import attrs

from volgraph.testing.crash import images
from volgraph.testing.crash.model import ROOT, Image, Key, Log, Snapshot

DATABASE = ".glusterfs/volgraph.sidecar"


def log_until(log: Log, calls: int) -> Log:
    """Return a log as it was after the first `calls` calls."""
    earlier = Log(attrs.evolve(log.base, objects=dict(log.base.objects)))
    for effect in log.effects[: log.made(calls)]:
        earlier.calls = effect.call
        earlier.add(effect.changes)
    earlier.calls = calls
    earlier.syncs = [(call, kept) for call, kept in log.syncs if call <= calls]
    return earlier


def crash_states(
    log: Log, calls: int, rng: random.Random, drawn: int, every_max: int
) -> Iterator[tuple[set[int], int | None]]:
    """Yield possible states after a crash, each as the effects that persist and the one that is torn, if any.

    The first states keep these of the unsynced effects: all, none, each prefix, each one alone, and all but each
    one. Then the last write is torn. Finally come all subsets if there are at most `every_max`, or else `drawn`
    random ones. Some states are yielded more than once.
    """
    pinned = log.pinned(calls)
    unsynced = [number for number in range(log.made(calls)) if number not in pinned]
    yield {*pinned, *unsynced}, None
    yield set(pinned), None
    for count in range(1, len(unsynced)):
        yield {*pinned, *unsynced[:count]}, None
    for one in unsynced:
        yield pinned | log.closed((one,)), None
        yield _without(log, pinned, unsynced, {one}), None
    writes = [number for number in unsynced if any(key[0] == "data" for key in log.effects[number].changes)]
    if writes:
        yield {*pinned, *unsynced}, writes[-1]
        yield pinned | log.closed(writes[-1:]), writes[-1]
    if 1 << len(unsynced) <= every_max:
        for bits in range(1 << len(unsynced)):
            lost = {number for at, number in enumerate(unsynced) if bits >> at & 1}
            yield _without(log, pinned, unsynced, lost), None
        return
    for _ in range(drawn):
        likely = rng.choice((0.1, 0.3, 0.5))
        yield _without(log, pinned, unsynced, {number for number in unsynced if rng.random() < likely}), None


def _without(log: Log, pinned: set[int], unsynced: list[int], lost: set[int]) -> set[int]:
    kept = set(pinned)
    for number in unsynced:
        if number not in lost and log.effects[number].needs <= kept:
            kept.add(number)
    return kept


def image_key(image: Image) -> Key:
    """Return a key that is equal for two states if a brick started on them could not distinguish them."""
    tree = image.tree()
    alive = {ROOT, *(obj for _, _, obj in tree)}
    return (
        frozenset(tree),
        frozenset(item for item in image.attributes.items() if item[0][0] in alive and item[1] is not None),
        frozenset(item for item in image.data.items() if item[0] in alive),
        image.database,
    )


def rebuild(image: Image, directory: str) -> dict[int, int]:
    """Write a brick into the empty `directory`, and return a map from inode number to object.

    `image.database` is replaced by a database whose rows refer to the new inodes.
    """
    found = images.rebuild(image, directory)
    if (ROOT, b".glusterfs") not in image.entries:
        image.database = None
    if image.database is not None:
        image.database = _remap_inodes(image.database, found)
        with open(os.path.join(directory, DATABASE), "wb") as file:
            file.write(image.database.data)
    return found


def _remap_inodes(snapshot: Snapshot, now: dict[int, int]) -> Snapshot:
    """Return the database with its rows updated to the new inode numbers.

    The row of an object that no longer exists gets an unused inode number.
    """
    inode_of = {obj: inode for inode, obj in now.items()}
    plain = bytearray(snapshot.data)
    plain[18] = plain[19] = 1  # turn off WAL mode, which an in-memory database does not support
    database = sqlite3.connect(":memory:", isolation_level=None)
    try:
        database.deserialize(bytes(plain))
        rows = database.execute("SELECT * FROM objects").fetchall()
        database.execute("BEGIN")
        database.execute("DELETE FROM objects")
        for number, (gfid, kind, inode, *places) in enumerate(rows):
            new = inode_of.get(snapshot.inodes.get(inode, -1), (1 << 62) + number)
            database.execute("INSERT INTO objects VALUES (?, ?, ?, ?, ?, ?, ?)", (gfid, kind, new, *places))
        database.execute("COMMIT")
        return Snapshot(database.serialize(), now)
    finally:
        database.close()
