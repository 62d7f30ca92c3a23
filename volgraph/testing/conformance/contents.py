"""Contracts for file contents: reading, writing, opening, sizes, out-of-band edits and disk failures."""

import errno
import hashlib
import os
import zlib
from functools import partial
from itertools import product

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    SEEK_DATA,
    SEEK_HOLE,
    Call,
    Capability,
    Fd,
    Gfid,
    Loc,
    Translator,
    children_first,
    read_in_full,
    write_in_full,
)
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.xdata import CHANGED, DRIFT_KEY, OUT_OF_BAND, UNCHANGED
from volgraph.translators.storage.memory import PAGE, Memory

from .harness import LARGE, Chapter, FopBench, Refusal, at, half_written, holds, same

log = get_logger()

contents = Chapter()

DIGITS = b"0123456789"
FAR = (1 << 32) + 5
OFFSET_MAX = (1 << 63) - 1
"""The largest offset."""
RANGE_ERRNOS = (errno.EINVAL, errno.EFBIG, errno.EOVERFLOW)
"""The acceptable errnos for an offset or range that no file can have."""
ZERO_RUNS = (bytes(1 << 16), DIGITS + bytes(140_000) + DIGITS, bytes(9000) + DIGITS, DIGITS + bytes(9000))
"""Writes that a translator may turn into holes: whole blocks, and unaligned runs inside, before and after data."""


async def read(bench: FopBench, fd: Fd, size: int = 1 << 20, offset: int = 0) -> bytes:
    return bytes(await read_in_full(bench.top, bench.call(), fd, size, offset))


# --- reading and writing -------------------------------------------------------------------------------------------


@contents()
async def read_returns_written_data(bench: FopBench) -> None:
    fd = await bench.created()
    written = await bench.top.writev(bench.call(), fd, DIGITS, 0)
    same(written.count, 10, "bytes written")
    same(await read(bench, fd), DIGITS, "contents")
    same([await read(bench, fd, 3, 4), await read(bench, fd, 100, 8)], [b"456", b"89"], "pieces")


@contents()
async def write_accepts_bytes_bytearray_and_memoryview(bench: FopBench) -> None:
    fd = await bench.created()
    for data in (bytes(DIGITS), bytearray(DIGITS), memoryview(DIGITS)):
        await bench.top.writev(bench.call(), fd, data, 0)
        same(await read(bench, fd), DIGITS, f"contents written from {type(data).__name__}")


@contents(needs=Capability.PARTIAL_WRITES)
async def write_changes_only_its_byte_range(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    await bench.top.writev(bench.call(), fd, b"XY", 3)
    same(await read(bench, fd), b"012XY56789", "contents")
    await bench.top.writev(bench.call(), fd, b"Z", 9)
    await bench.top.writev(bench.call(), fd, b"END", 12)
    same(await read(bench, fd), b"012XY5678Z\0\0END", "contents with a gap of zeros")


@contents()
async def large_unaligned_writes_read_back_intact(bench: FopBench) -> None:
    """A read or write of this size may be short, provided that `end` or `count` reports it."""
    fd = await bench.created()
    for offset in range(0, len(LARGE), 70_001):
        piece = LARGE[offset : offset + 70_001]
        await write_in_full(bench.top, bench.call(), fd, piece, offset)
        size = (await bench.top.fstat(bench.call(), fd)).iatt.size
        same(size, offset + len(piece), "size after writev reported the bytes as written")
    found = await read(bench, fd)
    same(len(found), len(LARGE), "bytes read until readv sets `end` or returns nothing")
    if found != LARGE:
        first = next(place for place, byte in enumerate(found) if byte != LARGE[place])
        same(found[first : first + 8], LARGE[first : first + 8], f"contents at {first}")
    same(await read(bench, fd, 8192, 4095), LARGE[4095 : 4095 + 8192], "a piece across pages")


@contents()
async def runs_of_zeros_extend_and_overwrite_like_other_data(bench: FopBench) -> None:
    wanted = b"".join(ZERO_RUNS)
    for name, old in ((b"empty", b""), (b"filled", LARGE[: len(wanted)])):
        fd, offset = await bench.opened(await bench.file(name, old)), 0
        for piece in ZERO_RUNS:
            await write_in_full(bench.top, bench.call(), fd, piece, offset)
            offset += len(piece)
            size = (await bench.top.fstat(bench.call(), fd)).iatt.size
            same(size, max(offset, len(old)), f"size after writing zeros to a file of {len(old)} bytes")
        same(await read(bench, fd), wanted, f"contents after writing zeros to a file of {len(old)} bytes")


@contents()
async def write_to_full_disk_is_stored_or_fails(bench: FopBench) -> None:
    """The error may be deferred until fsync or flush. This contract can only fill in-memory bricks."""
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    limits = {node: node.size_limit for node in children_first(bench.top) if isinstance(node, Memory)}
    for brick in limits:
        brick.size_limit = max(1, brick.store.pages) * PAGE
    acknowledged = b""
    try:
        count = (await bench.top.writev(bench.call(), fd, LARGE, len(DIGITS))).count
        await bench.top.fsync(bench.call(), fd, 0)
        await bench.top.flush(bench.call(), fd)
        acknowledged = LARGE[:count]
    except OSError as error:
        log_ignored(log, error)
    for brick, limit in limits.items():
        brick.size_limit = limit
    if acknowledged:
        found = await read(bench, fd, len(acknowledged), len(DIGITS))
        problem = f"the disk was full, but writev counted {len(acknowledged)} bytes, and no fop raised ENOSPC"
        holds(found == acknowledged, f"{problem}: they cannot be read")


@contents(needs=Capability.PARTIAL_WRITES, brick=True)
async def write_with_o_append_flag_ignores_offset(bench: FopBench) -> None:
    opened = await bench.created()
    await bench.top.writev(bench.call(), opened, b"012", 0)
    for fd, data in ((opened, b"345"), (Fd(opened.gfid), b"678")):
        await bench.top.writev(bench.call(), fd, data, 0, os.O_APPEND)
    same(await read(bench, opened), b"012345678", "contents")
    await _append_zero_runs(bench, opened, os.O_APPEND)


async def _append_zero_runs(bench: FopBench, fd: Fd, flags: int) -> None:
    """A translator that skips zeros, or punches holes for them, cannot rely on the offset of an append."""
    before = await bench.contents(fd.gfid)
    for piece in ZERO_RUNS:
        await write_in_full(bench.top, bench.call(), fd, piece, 0, flags)
    same(await bench.contents(fd.gfid), before + b"".join(ZERO_RUNS), "contents after appending runs of zeros")


@contents(needs=Capability.PARTIAL_WRITES)
async def write_or_truncate_past_maximum_offset_is_einval(bench: FopBench) -> None:
    """Every brick must return the same errno. Otherwise afr concludes that one replica has diverged."""
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    await bench.refuses(errno.EINVAL, bench.top.writev, bench.call(), fd, b"12", OFFSET_MAX - 1)
    for size in (OFFSET_MAX + 1, OFFSET_MAX + 2):
        await bench.refuses(errno.EINVAL, bench.top.ftruncate, bench.call(), fd, size)
        await bench.refuses(errno.EINVAL, bench.top.truncate, bench.call(), Loc(fd.gfid), size)
    same(await read(bench, fd), DIGITS, "contents")


@contents(needs=Capability.PARTIAL_WRITES)
async def write_far_past_eof_leaves_zero_filled_gap(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, FAR)
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, FAR + 10, "size")
    same(await read(bench, fd, 20, FAR - 5), bytes(5) + DIGITS, "contents around the beginning of the data")


@contents()
async def read_at_eof_is_empty_and_sets_end_flag(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for offset in (10, 11, FAR):
        reply = await bench.top.readv(bench.call(), fd, 10, offset)
        same((bytes(reply.data), reply.end), (b"", True), f"data and end at {offset}")
    holds((await bench.top.readv(bench.call(), fd, 100, 0)).end, "a read across the end of the file does not set `end`")
    holds(not (await bench.top.readv(bench.call(), fd, 5, 0)).end, "a read of 5 of 10 bytes sets `end`")


@contents()
async def zero_length_write_and_read_transfer_nothing(bench: FopBench) -> None:
    fd = await bench.created()
    same((await bench.top.writev(bench.call(), fd, b"", 5)).count, 0, "bytes written")
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, 0, "size")
    same(await read(bench, fd, 0, 0), b"", "contents")


@contents()
async def write_returns_pre_and_post_iatts(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, b"123", 0)
    written = await bench.top.writev(bench.call(), fd, b"45", 3)
    holds(written.pre is not None and written.post is not None, "no attributes")
    assert written.pre is not None
    assert written.post is not None
    same((written.pre.size, written.post.size), (3, 5), "sizes")
    same({written.pre.gfid, written.post.gfid}, {fd.gfid}, "gfids")
    holds(written.post.mtime_ns >= written.pre.mtime_ns, "mtime decreased")


@contents()
async def fops_succeed_when_caller_requests_no_iatts(bench: FopBench) -> None:
    fd = await bench.created()
    quiet = bench.call(attributes=False)
    same((await bench.top.writev(quiet, fd, DIGITS, 0)).count, 10, "bytes written")
    same(bytes((await bench.top.readv(quiet, fd, 100, 0)).data), DIGITS, "contents")
    await bench.top.ftruncate(quiet, fd, 3)
    await bench.top.fsync(quiet, fd, 0)
    await bench.top.unlink(quiet, at(ROOT_GFID, b"file"))


@contents()
async def write_is_visible_through_second_fd(bench: FopBench) -> None:
    one = await bench.created()
    two = await bench.opened(one.gfid, os.O_RDWR)
    await bench.top.writev(bench.call(), one, b"ONE", 0)
    same(await read(bench, two), b"ONE", "contents by the other fd")


@contents()
async def fd_opened_with_o_append_writes_at_eof(bench: FopBench) -> None:
    gfid = await bench.file(data=DIGITS)
    fd = await bench.opened(gfid, os.O_WRONLY | os.O_APPEND)
    await bench.top.writev(bench.call(), fd, b"A", 0, os.O_WRONLY | os.O_APPEND)
    await bench.top.writev(bench.call(), fd, b"B", 3, os.O_WRONLY | os.O_APPEND)
    same(await bench.contents(gfid), DIGITS + b"AB", "contents")
    await _append_zero_runs(bench, fd, os.O_WRONLY | os.O_APPEND)


@contents(brick=True)
async def write_at_eof_reports_append_in_xdata(bench: FopBench) -> None:
    fd = await bench.created()
    asking = bench.asking("glusterfs.write-is-append")
    for offset, wanted in ((0, True), (10, True), (5, False)):
        reply = await bench.top.writev(asking, fd, DIGITS, offset)
        same(bool((reply.xdata or {}).get("glusterfs.write-is-append")), wanted, f"append at {offset}")


@contents()
async def fd_rejects_fops_outside_its_access_mode(bench: FopBench) -> None:
    gfid = await bench.file(data=DIGITS)
    reader, writer = await bench.opened(gfid, os.O_RDONLY), await bench.opened(gfid, os.O_WRONLY)
    await bench.refuses(errno.EBADF, bench.top.writev, bench.call(), reader, b"X", 0)
    await bench.refuses(errno.EBADF, bench.top.readv, bench.call(), writer, 10, 0)
    await bench.refuses((errno.EBADF, errno.EINVAL), bench.top.ftruncate, bench.call(), reader, 0)
    same(await bench.contents(gfid), DIGITS, "contents")


@contents()
async def negative_file_offset_is_einval(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    await bench.refuses(errno.EINVAL, bench.top.readv, bench.call(), fd, 3, -1)
    await bench.refuses(errno.EINVAL, bench.top.writev, bench.call(), fd, b"X", -1)
    await bench.refuses(errno.EINVAL, bench.top.ftruncate, bench.call(), fd, -1)


@contents()
async def anonymous_fd_supports_read_write_and_fstat(bench: FopBench) -> None:
    gfid = await bench.file(data=DIGITS)
    anonymous = bench.new_fd(gfid)
    same(await read(bench, anonymous), DIGITS, "contents")
    await bench.top.writev(bench.call(), anonymous, b"X", 0)
    same((await bench.top.fstat(bench.call(), anonymous)).iatt.size, 10, "size")
    same(await bench.contents(gfid), b"X123456789", "contents after a write")


@contents(brick=True)
async def unlinked_file_is_readable_by_gfid_until_closed(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
    anonymous = bench.new_fd(fd.gfid)
    same(await read(bench, anonymous), DIGITS, "contents")
    bench.close(fd)
    await bench.refuses(errno.ESTALE, bench.top.readv, bench.call(), anonymous, 10, 0)
    await bench.top.mkdir(bench.making(fd.gfid), at(ROOT_GFID, b"d"), 0o755, 0)


# --- opening -------------------------------------------------------------------------------------------------------


@contents()
async def open_of_missing_object_is_estale(bench: FopBench) -> None:
    gone = bench.new_gfid()
    await bench.refuses(errno.ESTALE, bench.top.open, bench.call(), Loc(gone), os.O_RDONLY, bench.new_fd(gone))


@contents(brick=True)
async def open_of_symlink_is_eloop(bench: FopBench) -> None:
    gfid = await bench.symlink()
    await bench.refuses(errno.ELOOP, bench.top.open, bench.call(), Loc(gfid), os.O_RDONLY, bench.new_fd(gfid))


@contents()
async def open_with_o_trunc_empties_file(bench: FopBench) -> None:
    gfid = await bench.file(data=DIGITS)
    await bench.opened(gfid, os.O_WRONLY | os.O_TRUNC)
    same((await bench.iatt(gfid)).size, 0, "size")


@contents()
async def fsync_and_flush_succeed_and_preserve_contents(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    synced = await bench.top.fsync(bench.call(), fd, 0)
    same([synced.pre and synced.pre.size, synced.post and synced.post.size], [10, 10], "sizes before and after fsync")
    await bench.top.fsync(bench.call(), fd, 1)
    await bench.top.flush(bench.call(), fd)
    same(await read(bench, fd), DIGITS, "contents after flush")


sizes = Chapter()

# --- size and space ------------------------------------------------------------------------------------------------


@sizes()
async def truncate_shrinks_file_or_extends_it_with_zeros(bench: FopBench) -> None:
    gfid = await bench.file(data=DIGITS)
    changed = await bench.top.truncate(bench.call(), Loc(gfid), 4)
    same([changed.pre and changed.pre.size, changed.post and changed.post.size], [10, 4], "sizes")
    await bench.top.truncate(bench.call(), Loc(gfid), 8)
    same(await bench.contents(gfid), b"0123\0\0\0\0", "contents")
    fd = await bench.opened(gfid)
    await bench.top.ftruncate(bench.call(), fd, 2)
    same(await read(bench, fd), b"01", "contents after ftruncate")
    await bench.top.ftruncate(bench.call(), fd, FAR)
    same((await bench.iatt(gfid)).size, FAR, "size")


@sizes(optional=True)
async def fallocate_extends_file_unless_keep_size_is_set(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    await bench.top.fallocate(bench.call(), fd, 1, 0, 10_000)
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, 10, "size after fallocate with keep_size")
    changed = await bench.top.fallocate(bench.call(), fd, 0, 5, 10_000)
    same(changed.post and changed.post.size, 10_005, "size")
    same(await read(bench, fd, 12), DIGITS + b"\0\0", "contents")
    await bench.refuses(errno.EINVAL, bench.top.fallocate, bench.call(), fd, 0, 0, 0)


@sizes(optional=True)
async def discard_and_zerofill_leave_zeros(bench: FopBench) -> None:
    fd = await bench.created()
    data = b"D" * 20_000
    await write_in_full(bench.top, bench.call(), fd, data, 0)
    await bench.top.discard(bench.call(), fd, 1000, 10_000)
    wanted = data[:1000] + bytes(10_000) + data[11_000:]
    same(await read(bench, fd), wanted, "contents after discard")
    await bench.top.discard(bench.call(), fd, 19_990, 1000)
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, 20_000, "size after a discard across the end")
    await bench.top.zerofill(bench.call(), fd, 19_000, 2000)
    wanted = wanted[:19_000] + bytes(2000)
    same(await read(bench, fd), wanted, "contents after zerofill")


@sizes(optional=True)
async def seek_finds_data_and_holes(bench: FopBench) -> None:
    """A hole may be reported as data, entirely or at its edges. Some file systems know only the one at the end."""
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 1 << 20)
    end = (1 << 20) + 10
    same((await bench.top.seek(bench.call(), fd, 1 << 20, SEEK_DATA)).offset, 1 << 20, "data at the data")
    same((await bench.top.seek(bench.call(), fd, 1 << 20, SEEK_HOLE)).offset, end, "hole after the data")
    data, hole = [(await bench.top.seek(bench.call(), fd, 0, what)).offset for what in (SEEK_DATA, SEEK_HOLE)]
    holds(0 <= data <= 1 << 20, "data from the beginning")
    holds(0 <= hole < 1 << 20 or hole == end, "hole from the beginning")
    holds((data == 0) != (hole == 0), "the beginning is either data or a hole")
    await bench.refuses(errno.ENXIO, bench.top.seek, bench.call(), fd, end, SEEK_DATA)
    await bench.refuses(errno.EINVAL, bench.top.seek, bench.call(), fd, 0, 9)


@sizes(optional=True)
async def rchecksum_returns_adler32_and_md5_of_range(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    found = await bench.top.rchecksum(bench.call(), fd, 2, 5)
    same(found.weak, zlib.adler32(b"23456", 0), "weak")
    same(bytes(found.strong)[:16], hashlib.md5(b"23456", usedforsecurity=False).digest(), "strong")


@sizes(optional=True, brick=True)
async def copy_file_range_copies_bytes_between_files(bench: FopBench) -> None:
    source, target = await bench.created(b"source"), await bench.created(b"target")
    await bench.top.writev(bench.call(), source, DIGITS, 0)
    copied = await bench.top.copy_file_range(bench.call(), source, 2, target, 1, 5)
    same(copied.count, 5, "bytes copied")
    same(await read(bench, target), b"\x0023456", "contents")


@sizes(optional=True, brick=True)
async def copy_file_range_within_file_stops_at_eof(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    same((await bench.top.copy_file_range(bench.call(), fd, 0, fd, 12, 3)).count, 3, "bytes copied within the file")
    same(await read(bench, fd), DIGITS + b"\0\x00012", "contents")
    same((await bench.top.copy_file_range(bench.call(), fd, 13, fd, 0, 10)).count, 2, "bytes left from 13 on")
    same((await bench.top.copy_file_range(bench.call(), fd, 15, fd, 0, 10)).count, 0, "bytes past EOF")
    await bench.refuses(errno.EINVAL, bench.top.copy_file_range, bench.call(), fd, 0, fd, 3, 4)
    same(await read(bench, fd), b"12" + DIGITS[2:] + b"\0\x00012", "contents after a refused overlap")
    appender = await bench.opened(fd.gfid, os.O_WRONLY | os.O_APPEND)
    await bench.refuses(errno.EBADF, bench.top.copy_file_range, bench.call(), fd, 0, appender, 20, 5)


@sizes(optional=True)
async def discard_and_zerofill_reject_empty_or_negative_ranges(bench: FopBench) -> None:
    fd = await bench.created()
    for change in (bench.top.discard, bench.top.zerofill):
        for offset, length in ((0, 0), (-1, 5)):
            await bench.refuses(errno.EINVAL, change, bench.call(), fd, offset, length)


# --- limits (offsets and sizes have 63 bits) --------------------------------------------------------------------------


@sizes()
async def oversized_read_returns_available_data(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for size in ((1 << 31) - 1, 1 << 31, (1 << 32) - 1, 1 << 32, OFFSET_MAX):
        same(await read(bench, fd, size), DIGITS, f"contents, {size} bytes wanted")
        same(await read(bench, fd, size, OFFSET_MAX), b"", f"contents at the last offset, {size} bytes wanted")
    await bench.refuses(errno.EINVAL, bench.top.readv, bench.call(), fd, -1, 0)


@sizes()
async def offsets_beyond_63_bits_are_refused(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for offset in (OFFSET_MAX + 1, -1, -OFFSET_MAX - 1, 1 << 64):
        await bench.refuses(RANGE_ERRNOS, bench.top.readv, bench.call(), fd, 5, offset)
        await bench.refuses(RANGE_ERRNOS, bench.top.writev, bench.call(), fd, b"X", offset)
        await bench.refuses(RANGE_ERRNOS, bench.top.truncate, bench.call(), Loc(fd.gfid), offset)
        await bench.refuses(RANGE_ERRNOS, bench.top.ftruncate, bench.call(), fd, offset)
    await bench.refuses(RANGE_ERRNOS, bench.top.writev, bench.call(), fd, b"XYZ", OFFSET_MAX)
    same(await read(bench, fd), DIGITS, "contents")


@sizes()
async def truncate_near_maximum_size_succeeds_or_changes_nothing(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for size in (OFFSET_MAX, OFFSET_MAX - 4096, 1 << 62):
        try:
            await bench.top.ftruncate(bench.call(), fd, size)
        except OSError as error:
            holds(error.errno in (errno.EFBIG, errno.EINVAL), f"truncate to {size}: {error!r}")
            size = len(DIGITS)
        same((await bench.top.fstat(bench.call(), fd)).iatt.size, size, "size")
        same(await read(bench, fd, 10), DIGITS, "contents")
        await bench.top.ftruncate(bench.call(), fd, len(DIGITS))


@sizes(optional=True)
async def allocation_fops_reject_ranges_beyond_63_bits(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for offset, length in (
        (0, OFFSET_MAX + 1),
        (OFFSET_MAX, OFFSET_MAX),
        (1, OFFSET_MAX),
        (OFFSET_MAX + 1, 1),
        (-1, OFFSET_MAX),
        (0, -OFFSET_MAX),
        (0, 1 << 64),
    ):
        await bench.refuses(RANGE_ERRNOS, bench.top.fallocate, bench.call(), fd, 0, offset, length)
        await bench.refuses(RANGE_ERRNOS, bench.top.zerofill, bench.call(), fd, offset, length)
        await bench.refuses(RANGE_ERRNOS, bench.top.discard, bench.call(), fd, offset, length)
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, 10, "size")
    same(await read(bench, fd), DIGITS, "contents")


@sizes(optional=True)
async def seek_and_rchecksum_reject_out_of_range_offsets(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for offset in (OFFSET_MAX, OFFSET_MAX + 1, -1, 1 << 64):
        for what in (SEEK_DATA, SEEK_HOLE):
            await bench.refuses((*RANGE_ERRNOS, errno.ENXIO), bench.top.seek, bench.call(), fd, offset, what)
    for offset, length in ((-1, 5), (0, -1), (OFFSET_MAX + 1, 5), (1 << 64, 5), (0, OFFSET_MAX + 1)):
        await bench.refuses(RANGE_ERRNOS, bench.top.rchecksum, bench.call(), fd, offset, length)


@sizes(optional=True, brick=True)
async def copy_file_range_refuses_ranges_beyond_63_bits(bench: FopBench) -> None:
    fd, target = await bench.created(), await bench.created(b"target")
    await bench.top.writev(bench.call(), fd, DIGITS, 0)
    for start, destination, length in (
        (-1, 0, 5),
        (0, -1, 5),
        (0, 0, -1),
        (OFFSET_MAX + 1, 0, 1),
        (0, OFFSET_MAX + 1, 1),
        (0, 0, 1 << 64),
    ):
        await bench.refuses(
            RANGE_ERRNOS, bench.top.copy_file_range, bench.call(), fd, start, target, destination, length
        )
    same((await bench.top.fstat(bench.call(), target)).iatt.size, 0, "size of the target")


# --- out-of-band edits ------------------------------------------------------------------------------------------------
# Answering `volgraph.drift` is optional, but `no` must never hide an out-of-band edit.

drift = Chapter()

DATA = b"0123456789ABCDEF" * 512


@drift()
async def out_of_band_edit_is_never_reported_as_unchanged(bench: FopBench) -> None:
    """The edit goes to the file itself, and then to another piece if the translator stores one file as several."""
    with best_effort(log):
        await bench.top.lookup(bench.asking("trusted.afr.dirty"), ROOT_LOC)  # as a mirror identifies itself
    bricks = [node for node in children_first(bench.top) if not node.below]
    gfid = await bench.file(b"first", DATA)
    if UNCHANGED not in await _drift_replies(bench, gfid, b"first") or any(node.remote for node in bricks):
        return
    if await _append(bricks, gfid):
        holds(
            UNCHANGED not in await _drift_replies(bench, gfid, b"first"),
            f"{DRIFT_KEY} is 'no' after an edit on the brick",
        )

    before = await _sizes(bricks)
    gfid = await bench.file(b"second", DATA)
    pieces = {each: size for each, size in (await _sizes(bricks)).items() if each not in before}
    if pieces.pop(gfid, 0) < len(DATA) and pieces:
        await _append(bricks, max(pieces, key=pieces.__getitem__))
        holds(
            UNCHANGED not in await _drift_replies(bench, gfid, b"second"),
            f"{DRIFT_KEY} is 'no' after an edit of one piece of the file: remove this key from the replies",
        )


async def _drift_replies(bench: FopBench, gfid: Gfid, name: bytes) -> list[object]:
    """Ask by stat, fstat and lookup. An error counts as no answer, since a translator may refuse an edited file."""
    top, call, answers = bench.top, bench.asking(DRIFT_KEY), list[object]()
    for fop in (
        partial(top.stat, call, Loc(gfid)),
        partial(top.fstat, call, Fd(gfid)),
        partial(top.lookup, call, at(ROOT_GFID, name)),
    ):
        try:
            answer = ((await fop()).xdata or {}).get(DRIFT_KEY)
            holds(answer in (None, UNCHANGED, CHANGED), f"{DRIFT_KEY}: found {answer!r}, wanted b'no' or b'yes'")
            answers.append(answer)
        except OSError as error:
            log_ignored(log, error)
    return answers


async def _sizes(bricks: list[Translator]) -> dict[Gfid, int]:
    """Return the sizes of all non-empty files on the bricks."""
    sizes: dict[Gfid, int] = {}
    for brick in map(FopBench, bricks):
        directories = [ROOT_GFID]
        while directories:
            for entry in await brick.listed(directories.pop(), plus=True):
                if entry.iatt is not None and entry.iatt.is_dir:
                    directories.append(entry.iatt.gfid)
                elif entry.iatt is not None and entry.iatt.is_file and entry.iatt.size:
                    sizes[entry.iatt.gfid] = entry.iatt.size
    return sizes


async def _append(bricks: list[Translator], gfid: Gfid) -> bool:
    """Append a byte to the file on every brick that has its contents. Return whether there was such a brick."""
    edited = False
    for brick in bricks:
        if size := (await _sizes([brick])).get(gfid):
            await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid, os.O_RDWR), b"X", size)
            edited = True
    return edited


# --- disk failures ----------------------------------------------------------------------------------------------------
# When all disks fail, the caller gets the correct result or an error, never a wrong result.

failures = Chapter(faults=True)

ERRNOS = (errno.EIO, errno.ENOTCONN)
"""The errors of a faulty disk and of an unreachable one."""


@failures()
async def fsync_fails_if_every_brick_fails_it(bench: FopBench) -> None:
    """The write itself may report the error, if the translator syncs each write."""
    files = [await bench.created(b"file%d" % code) for code in ERRNOS]
    for fd, refusal in zip(files, map(Refusal, ERRNOS), strict=True):
        with bench.disks.failing(fsync=refusal):
            await bench.top.writev(bench.call(), fd, DIGITS, 0)
            await bench.top.fsync(bench.call(), fd, 0)
            swallowed = refusal.met and bench.disks.still_failing
            holds(not swallowed, f"fsync succeeded, though every disk failed it with {refusal}")


@failures()
async def failed_read_is_not_reported_as_eof(bench: FopBench) -> None:
    files = [await bench.opened(await bench.file(b"file%d" % code, DIGITS), os.O_RDONLY) for code in ERRNOS]
    for fd, refusal in zip(files, map(Refusal, ERRNOS), strict=True):
        with bench.disks.failing(readv=refusal):
            same(await read(bench, fd), DIGITS, f"contents, while every disk fails readv with {refusal}")


@failures()
async def failed_readdir_is_not_reported_as_empty_directory(bench: FopBench) -> None:
    for number, (code, fop) in enumerate(product(ERRNOS, ("readdir", "readdirp"))):
        directory, refusal = await bench.directory(b"directory%d" % number), Refusal(code)
        await bench.file(b"file", parent=directory)
        with bench.disks.failing(readdir=refusal, readdirp=refusal):
            names = [entry.name for entry in await bench.listed(directory, plus=fop == "readdirp")]
            holds(b"file" in names, f"{fop} found {names} and no b'file', while every disk fails it with {refusal}")


@failures()
async def short_brick_write_is_completed_or_reported(bench: FopBench) -> None:
    fd = await bench.created()
    acknowledged = b""
    with bench.disks.failing(writev=half_written):
        await write_in_full(bench.top, bench.call(), fd, LARGE[:10_000], 0)
        await bench.top.fsync(bench.call(), fd, 0)
        await bench.top.flush(bench.call(), fd)
        acknowledged = LARGE[:10_000]
    if acknowledged:
        problem = f"the disks reported a short write, but writev counted all {len(acknowledged)} bytes"
        holds(await bench.contents(fd.gfid) == acknowledged, f"{problem}: they cannot be read")
