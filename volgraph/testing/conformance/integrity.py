"""Contracts for the mistakes that are typical of caches, encoders, striping clusters and path stores."""

import errno
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from volgraph.graph import Capability, Data, Fd, Graph, Loc, children_first, write_in_full
from volgraph.graph.errors import DAMAGED
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.restart import rebuilt
from volgraph.translators.base import BlockTransform
from volgraph.translators.base.path_store import Objects, PathStore, StoreError, direct_access
from volgraph.translators.storage.memory import Journal, Memory

from .contents import DIGITS, read
from .harness import DATA_FOPS, LARGE, Broken, Chapter, Fop, FopBench, NotApplicable, holds, reply_lost, same
from .replicas import error_of

log = get_logger()

# --- large files and many files ---------------------------------------------------------------------------------------

scale = Chapter()

SPAN = (1 << 20) + 100
OFFSETS = (0, *(1 << power for power in range(12, 21)))
"""Whatever power of two a translator splits files by, from 4 KiB to 1 MiB, one of these starts the second piece."""
MANY = 260


async def _scattered_file(bench: FopBench) -> Fd:
    """Create a sparse file with `DIGITS` at each of `OFFSETS`."""
    fd = await bench.created()
    for offset in OFFSETS:
        await bench.top.writev(bench.call(), fd, DIGITS, offset)
    return fd


@scale(needs=Capability.PARTIAL_WRITES)
async def written_zeros_replace_data_and_extend_the_file(bench: FopBench) -> None:
    """A translator may store zeros as a hole, but may not skip them."""
    fd, zeros = await bench.opened(await bench.file(data=DIGITS)), bytes(1 << 16)
    for offset in (0, len(zeros)):
        await write_in_full(bench.top, bench.call(), fd, zeros, offset)
    same(await read(bench, fd), 2 * zeros, "contents after writing zeros over data and at the end")


@scale(needs=Capability.PARTIAL_WRITES)
async def read_across_large_hole_returns_zeros(bench: FopBench) -> None:
    fd, hole = await bench.created(), 1 << 18
    await bench.top.writev(bench.call(), fd, DIGITS, hole)
    same(await read(bench, fd), bytes(hole) + DIGITS, "contents")


@scale(needs=Capability.PARTIAL_WRITES)
async def truncation_discards_every_part_of_a_large_file(bench: FopBench) -> None:
    fd = await _scattered_file(bench)
    await bench.top.ftruncate(bench.call(), fd, 0)
    await bench.top.ftruncate(bench.call(), fd, SPAN)
    for offset in OFFSETS:
        same(await read(bench, fd, 10, offset), bytes(10), f"contents at {offset}, after truncating and extending")


def _memory_bricks(bench: FopBench) -> list[Memory]:
    leaves = [node for node in children_first(bench.top) if not node.below]
    bricks = [node for node in leaves if isinstance(node, Memory)]
    if bricks != leaves:
        raise NotApplicable("only in-memory bricks can lose power")
    return bricks


@scale(needs=Capability.PARTIAL_WRITES)
async def large_synced_file_survives_power_loss(bench: FopBench) -> None:
    bricks = _memory_bricks(bench)
    fd = await _scattered_file(bench)
    await bench.top.fsync(bench.call(), fd, 0)
    await bench.top.fsyncdir(bench.call(), await bench.opened_directory(), 0)
    for brick in bricks:
        brick.crash("synced")

    async def after_restart(bench: FopBench) -> None:
        holds(await bench.found(b"file"), "the file is missing after fsync, fsyncdir and a power loss")
        again = await bench.opened(fd.gfid, os.O_RDONLY)
        for offset in OFFSETS:
            same(await read(bench, again, 10, offset), DIGITS, f"contents at {offset}, after fsync and a power loss")

    bench.after_restart = after_restart


class _TearsLastWrite(random.Random):
    """Makes a torn power loss keep everything but the last quarter of the last write."""

    def choice(self, writes: Sequence[Any]) -> Any:  # type: ignore[override]
        return writes[-1]

    def randrange(self, length: int) -> int:  # type: ignore[override]
        return length * 3 // 4


def _detects_damage(node: BlockTransform) -> bool:
    if node.authenticated:  # a cipher has no key to try until it stores a file
        return True
    header = node.new_header()
    stored = node.encode(header, 0, DIGITS)
    for at in range(len(stored)):
        try:
            node.decode(header, 0, stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :])
        except OSError as error:
            log_ignored(log, error)
        else:
            return False
    return True


@scale(needs=Capability.PARTIAL_WRITES)
async def torn_append_spares_synced_bytes(bench: FopBench) -> None:
    """A translator that rewrites the end of a file to append must first save what was synced of it."""
    bricks, fd, synced = _memory_bricks(bench), await bench.created(), 50 * DIGITS
    await write_in_full(bench.top, bench.call(), fd, synced, 0)
    for node in children_first(bench.top):
        is_nested = any(isinstance(each, BlockTransform) for each in children_first(node)[:-1])
        if isinstance(node, BlockTransform) and (is_nested or not _detects_damage(node)):
            raise NotApplicable(f"{node.name} cannot detect a torn block, or is above another transform")
    await bench.top.fsync(bench.call(), fd, 0)
    await bench.top.fsyncdir(bench.call(), await bench.opened_directory(), 0)
    for brick in bricks:
        brick.store.journal = brick.store.journal or Journal()
    await write_in_full(bench.top, bench.call(), fd, synced, len(synced))
    await bench.top.flush(bench.call(), fd)
    for brick in bricks:
        brick.crash("torn", _TearsLastWrite())

    async def after_restart(bench: FopBench) -> None:
        again = await bench.opened(fd.gfid, os.O_RDONLY)
        same(await read(bench, again, len(synced), 0), synced, "the synced bytes, after a power loss in an append")

    bench.after_restart = after_restart


@scale(brick=True)
async def hundreds_of_files_keep_their_own_contents(bench: FopBench) -> None:
    """This many make a small cache evict."""
    if any(isinstance(node, PathStore) for node in children_first(bench.top)):
        raise NotApplicable("a path store may need minutes to commit hundreds of files")
    files = [(await bench.file(b"%d" % number, b"%d" % number), b"%d" % number) for number in range(MANY)]
    for gfid, data in (*files, *files[::-10]):
        same(await bench.contents(gfid), data, f"contents of file {data.decode()}")


# --- stale and damaged data -------------------------------------------------------------------------------------------

freshness = Chapter(faults=True)

CHANGES: Mapping[str, tuple[Callable[[Fd], tuple[object, ...]], bytes]] = {
    "writev": (lambda fd: (fd, b"XYZ", 8), b"01234567XYZ"),
    "truncate": (lambda fd: (Loc(fd.gfid), 4), b"0123"),
    "ftruncate": (lambda fd: (fd, 4), b"0123"),
    "open": (lambda fd: (Loc(fd.gfid), os.O_RDWR | os.O_TRUNC, fd), b""),
    "fallocate": (lambda fd: (fd, 0, 0, 12), DIGITS + bytes(2)),
    "discard": (lambda fd: (fd, 0, 4), bytes(4) + b"456789"),
    "zerofill": (lambda fd: (fd, 8, 4), b"01234567" + bytes(4)),
    "copy_file_range": (lambda fd: (fd, 0, fd, 6, 4), b"0123450123"),
}
"""For each fop that changes data: its arguments, and what it makes of `DIGITS`."""


async def _observe(bench: FopBench, fd: Fd) -> tuple[bytes, int]:
    """Return the contents and the size, always by the same requests, so that a cache can reply."""
    return await read(bench, fd, 100), (await bench.iatt(fd.gfid)).size


async def _prepare(bench: FopBench, fop: str) -> tuple[Fd, Callable[[], Awaitable[object]]]:
    """Create and read a file. Return the reader's fd, and a function that applies the fop through another fd."""
    gfid = await bench.file(fop.encode(), DIGITS)
    writer = bench.new_fd(gfid, os.O_RDWR | os.O_TRUNC) if fop == "open" else await bench.opened(gfid)
    reader = await bench.opened(gfid, os.O_RDONLY)
    await _observe(bench, reader)
    return reader, lambda: getattr(bench.top, fop)(bench.call(), *CHANGES[fop][0](writer))


@freshness()
async def repeated_read_reflects_every_data_fop(bench: FopBench) -> None:
    for fop, (_, expected) in CHANGES.items():
        reader, change = await _prepare(bench, fop)
        try:
            await change()
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EXDEV):
                raise
            expected = DIGITS
        same(await _observe(bench, reader), (expected, len(expected)), f"contents and size after {fop}")


@freshness()
async def repeated_read_reflects_change_whose_reply_was_lost(bench: FopBench) -> None:
    """The change may be applied in part, so the expected contents are those that a restart shows."""
    if any(node.remote for node in children_first(bench.top)):
        raise NotApplicable("a server cannot be restarted from its client")
    observed: dict[str, tuple[bytes, int]] = {}
    for fop in CHANGES:
        reader, change = await _prepare(bench, fop)
        has_failed = False
        with bench.disks.failing(**dict.fromkeys(DATA_FOPS, reply_lost)):
            try:
                await change()
            except OSError:
                has_failed = True
        if has_failed:
            try:
                observed[fop] = await _observe(bench, reader)
            except OSError as error:  # an error is no stale result
                log_ignored(log, error)

    async def after_restart(bench: FopBench) -> None:
        for fop, found in observed.items():
            if (gfid := await bench.found(fop.encode())) is None:
                raise NotApplicable("the stack is empty when it is constructed again with the same arguments")
            stored = await _observe(bench, await bench.opened(gfid, os.O_RDONLY))
            same(found, stored, f"contents and size after {fop} was applied but failed with ENOTCONN")

    bench.after_restart = after_restart


async def _flip(position: int, readv: Fop, *args: Any, **kwargs: Any) -> Data:
    """A fault that inverts one byte of each read."""
    reply: Data = await readv(*args, **kwargs)
    if data := bytearray(reply.data):
        data[position % len(data)] ^= 0xFF
    return reply.with_data(bytes(data))


@freshness()
async def undecodable_data_is_ebadmsg_or_euclean(bench: FopBench) -> None:
    """A translator need not notice a flipped byte. If it does, only these errnos make a mirror repair the replica."""
    if any(each.exclusive for each in children_first(bench.top)):
        raise NotApplicable("a mirror in the stack handles damage itself")
    for position in (0, 20, 100, -1):
        fd = await bench.opened(await bench.file(b"file%d" % position, LARGE[:3000]), os.O_RDONLY)
        with bench.disks.failing(readv=partial(_flip, position)):
            error = await error_of(read(bench, fd))
            holds(error is None or error.errno in DAMAGED, f"readv of a damaged file raised {error!r}")


# --- the four methods of a path store ---------------------------------------------------------------------------------

stores = Chapter()

PLAIN_PATHS = ("t/a_1", "t/a-1", "t/A_1", "t/a_10", "t/d/f", "t/d/sub/f", "t/d2/f", "t/d_/f")
ODD_PATHS = ("t/a%1", "t/a*", "t/a?1", "t/a[_]1", "t/a%5F1", "t/a_1 ", "t/a'1", "t/\u00e9", "t/e\u0301")
"""Paths that a pattern, a URL or a collation confuses with others. A store may refuse them."""


async def _path_store(bench: FopBench) -> PathStore | None:
    for node in children_first(bench.top):
        if isinstance(node, PathStore):
            await bench.directory()  # a store with objects but no index would go offline
            return node
    return None


async def _compare(objects: Objects, model: Mapping[str, bytes], paths: Iterable[str], when: str) -> None:
    """Compare the listings, and the data at `paths`."""
    for directory in ("t", "t/d", "t/d_"):
        expected = sorted(path for path in model if path.startswith(f"{directory}/"))
        found = list(await objects.list(directory))
        if missing := sorted({*expected} - {*found}):
            raise Broken(f"list({directory!r}) lacks {missing[0]!r} {when}")
        same(found, expected, f"list({directory!r}) {when}")
    for path in paths:
        same(await objects.get(path), model.get(path), f"get({path!r}) {when}")


@stores()
async def path_store_behaves_like_dictionary(bench: FopBench) -> None:
    if (store := await _path_store(bench)) is None:
        return
    model: dict[str, bytes] = {}
    async with direct_access(store) as objects:
        for path in (*PLAIN_PATHS, *ODD_PATHS):
            try:
                await objects.put(path, path.encode())
            except StoreError:
                if path in PLAIN_PATHS:
                    raise
            else:
                model[path] = path.encode()
        holds(model.keys() <= {*await objects.list("")}, "list('') does not return every object by its full path")
        for data in (LARGE, b"\0short \0", b""):
            await objects.put("t/a_1", data)
            model["t/a_1"] = data
            await _compare(objects, model, model, f"after a put of {len(data)} bytes at 't/a_1'")
        for path in [path for path in (*ODD_PATHS, *PLAIN_PATHS) if path in model]:
            await objects.delete(path)
            del model[path]
            await _compare(objects, model, [path], f"after delete({path!r})")
        await objects.delete("t/missing")


@stores()
async def path_store_commits_each_change_before_returning(bench: FopBench) -> None:
    """A second instance with the same arguments must see it, although the first has not stopped, as after a kill."""
    if (store := await _path_store(bench)) is None:
        return
    async with direct_access(store) as objects:
        await objects.put("t/f", b"DATA")
        same(await _get_from_twin(store, "t/f"), b"DATA", "get by a second instance, after put")
        await objects.delete("t/f")
        same(await _get_from_twin(store, "t/f"), None, "get by a second instance, after delete")


async def _get_from_twin(store: PathStore, path: str) -> bytes | None:
    twin = rebuilt(store)
    assert isinstance(twin, PathStore)
    try:
        async with Graph(twin), direct_access(twin) as objects:
            return await objects.get(path)
    except Exception as error:  # a store may lock its files, and client libraries have exception types of their own
        raise NotApplicable(f"the store cannot be opened twice: {error!r}") from error
