"""Contracts for creating, looking up, renaming, removing and listing directory entries."""

import errno
import os
import stat as mode_bits
from collections.abc import Awaitable
from itertools import cycle, product

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    SEEK_DATA,
    Call,
    Capability,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    XattropKind,
    children_first,
    features_of,
    host,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import IF_TARGET_KEY
from volgraph.translators.cluster.afr import with_modes
from volgraph.vfs.put import why_no_conditions

from .harness import OTHER, OWNER, Chapter, FopBench, NotApplicable, at, holds, same

names = Chapter()


ODD_NAMES = (
    b"n" * 255,
    "ü".encode() * 127,
    b"a\nb",
    b" ",
    b"...",
    b"-rf",
    b"*?[]",
    b"back\\slash",
    b"\xff\xfe not utf-8",
    b"\x01\x7f",
    b".glusterfs-not",
    b"'\"`$()",
)


# --- lookup --------------------------------------------------------------------------------------------------------


@names()
async def root_lookup_returns_directory_with_root_gfid(bench: FopBench) -> None:
    iatt = (await bench.top.lookup(bench.call(), ROOT_LOC)).iatt
    same(iatt.gfid, ROOT_GFID, "gfid of the root")
    holds(iatt.is_dir, f"the root has mode {iatt.mode:o}, which is not that of a directory")


@names()
async def lookup_by_name_returns_object_and_parent_iatts(bench: FopBench) -> None:
    gfid = await bench.file(data=b"123")
    reply = await bench.top.lookup(bench.call(), at(ROOT_GFID, b"file"))
    same((reply.iatt.gfid, reply.iatt.size, reply.iatt.is_file), (gfid, 3, True), "iatt")
    holds(reply.postparent is not None and reply.postparent.gfid == ROOT_GFID, "no iatt of the parent")


@names()
async def lookup_by_gfid_finds_files_directories_and_symlinks(bench: FopBench) -> None:
    for gfid in (await bench.file(), await bench.directory(), await bench.symlink()):
        same((await bench.top.lookup(bench.call(), Loc(gfid))).iatt.gfid, gfid, "gfid")


@names()
async def lookup_of_missing_object_fails_with_matching_errno(bench: FopBench) -> None:
    file = await bench.file()
    await bench.refuses(errno.ENOENT, bench.top.lookup, bench.call(), at(ROOT_GFID, b"missing"))
    await bench.refuses(errno.ENOENT, bench.top.lookup, bench.call(), Loc(bench.new_gfid()))
    await bench.refuses(errno.ESTALE, bench.top.lookup, bench.call(), at(bench.new_gfid(), b"name"))
    await bench.refuses(errno.ENOTDIR, bench.top.lookup, bench.call(), at(file, b"name"))
    await bench.refuses(errno.EINVAL, bench.top.lookup, bench.call(), Loc())
    await bench.refuses(errno.EINVAL, bench.top.lookup, bench.call(), at(NULL_GFID, b"name"))


@names()
async def entry_fops_reject_invalid_and_reserved_names(bench: FopBench) -> None:
    for name, code in [
        (b".", errno.EINVAL),
        (b"..", errno.EINVAL),
        (b"a\0b", errno.EINVAL),
        (b"a/b", errno.EPERM),
        (b"/", errno.EPERM),
        (b"n" * 256, errno.ENAMETOOLONG),
        (b".glusterfs", errno.EPERM),
    ]:
        loc = at(ROOT_GFID, name)
        await bench.refuses(code, bench.top.lookup, bench.call(), loc)
        await bench.refuses(code, bench.top.mkdir, bench.making(), loc, 0o755, 0)
        await bench.refuses(code, bench.top.symlink, bench.making(), b"T", loc, 0)
        await bench.refuses(code, bench.top.create, bench.making(), loc, os.O_RDWR, 0o644, 0, bench.new_fd())
        await bench.refuses(code, bench.top.unlink, bench.call(), loc)
    await bench.refuses(errno.EINVAL, bench.top.mkdir, bench.making(), at(ROOT_GFID, b""), 0o755, 0)


@names()
async def rename_rejects_invalid_and_reserved_target_names(bench: FopBench) -> None:
    await bench.file(b"file")
    for name, code in [(b"..", errno.EINVAL), (b"a/b", errno.EPERM), (b".glusterfs", errno.EPERM)]:
        await bench.refuses(code, bench.top.rename, bench.call(), at(ROOT_GFID, b"file"), at(ROOT_GFID, name))
    same(await bench.names(), [b"file"], "names")


@names()
async def entry_fops_accept_unusual_valid_names(bench: FopBench) -> None:
    for name in ODD_NAMES:
        gfid = await bench.file(name)
        same(await bench.found(name), gfid, f"gfid at {name!r}")
    same(await bench.names(), sorted(ODD_NAMES), "names")
    directory = await bench.directory(b"elsewhere")
    for name in ODD_NAMES:
        await bench.top.rename(bench.call(), at(ROOT_GFID, name), at(directory, name))
    same(await bench.names(directory), sorted(ODD_NAMES), "names after a move")
    for name in ODD_NAMES:
        await bench.top.unlink(bench.call(), at(directory, name))
    same(await bench.names(directory), [], "names after unlink")


# --- creating ------------------------------------------------------------------------------------------------------


@names()
async def mkdir_creates_empty_directory_and_returns_parent_iatts(bench: FopBench) -> None:
    gfid = bench.new_gfid()
    made = await bench.top.mkdir(bench.making(gfid), at(ROOT_GFID, b"d"), 0o750, 0)
    same((made.iatt.gfid, made.iatt.is_dir), (gfid, True), "object")
    holds(made.preparent is not None and made.postparent is not None, "no iatts of the parent")
    assert made.preparent is not None
    assert made.postparent is not None
    same({made.preparent.gfid, made.postparent.gfid}, {ROOT_GFID}, "the parents")
    holds(made.postparent.mtime_ns >= made.preparent.mtime_ns, "the parent's mtime decreased")
    same(await bench.names(gfid), [], "names in it")


@names()
async def creation_without_valid_gfid_req_is_einval(bench: FopBench) -> None:
    loc = at(ROOT_GFID, b"name")
    for call in (bench.call(), bench.call(xdata={"gfid-req": NULL_GFID}), bench.call(xdata={"gfid-req": b"short"})):
        await bench.refuses(errno.EINVAL, bench.top.mkdir, call, loc, 0o755, 0)
        await bench.refuses(errno.EINVAL, bench.top.symlink, call, b"T", loc, 0)
        await bench.refuses(errno.EINVAL, bench.top.create, call, loc, os.O_RDWR, 0o644, 0, bench.new_fd())
    same(await bench.names(), [], "names")


@names()
async def creation_at_existing_name_is_eexist(bench: FopBench) -> None:
    taken = [await bench.file(b"f"), await bench.directory(b"d"), await bench.symlink(b"s")]
    for name in (b"f", b"d", b"s"):
        loc = at(ROOT_GFID, name)
        exclusive = os.O_RDWR | os.O_CREAT | os.O_EXCL
        await bench.refuses(errno.EEXIST, bench.top.mkdir, bench.making(), loc, 0o755, 0)
        await bench.refuses(errno.EEXIST, bench.top.symlink, bench.making(), b"T", loc, 0)
        await bench.refuses(errno.EEXIST, bench.top.create, bench.making(), loc, exclusive, 0o644, 0, bench.new_fd())
    same([await bench.found(name) for name in (b"f", b"d", b"s")], taken, "gfids of the existing entries")


@names(brick=True)
async def mkdir_with_gfid_in_use_is_eexist(bench: FopBench) -> None:
    gfid = await bench.file(b"f")
    await bench.refuses(errno.EEXIST, bench.top.mkdir, bench.making(gfid), at(ROOT_GFID, b"d"), 0o755, 0)
    same(await bench.names(), [b"f"], "names")


@names()
async def creation_rejects_missing_or_non_directory_parent(bench: FopBench) -> None:
    file = await bench.file()
    for parent, code in ((bench.new_gfid(), errno.ESTALE), (file, errno.ENOTDIR), (NULL_GFID, errno.EINVAL)):
        loc = at(parent, b"name")
        await bench.refuses(code, bench.top.mkdir, bench.making(), loc, 0o755, 0)
        await bench.refuses(code, bench.top.symlink, bench.making(), b"T", loc, 0)
        await bench.refuses(code, bench.top.create, bench.making(), loc, os.O_RDWR, 0o644, 0, bench.new_fd())


@names()
async def creation_applies_umask_to_mode(bench: FopBench) -> None:
    made = await bench.top.mkdir(bench.making(), at(ROOT_GFID, b"d"), 0o777, 0o027)
    same(made.iatt.mode & 0o7777, 0o750, "mode of the directory")
    made = await bench.top.create(
        bench.making(), at(ROOT_GFID, b"f"), os.O_RDWR, mode_bits.S_IFREG | 0o666, 0o022, bench.new_fd()
    )
    same(made.iatt.mode, mode_bits.S_IFREG | 0o644, "mode of the file")


@names()
async def new_directory_is_owned_by_caller(bench: FopBench) -> None:
    """A brick that runs as an unprivileged user can only create objects owned by that user."""
    await bench.top.setattr(bench.call(), Loc(ROOT_GFID), NewAttributes(mode=0o777))
    call = Call(uid=1234, gid=2345, xdata={"gfid-req": bench.new_gfid()})
    iatt = (await bench.top.mkdir(call, at(ROOT_GFID, b"d"), 0o755, 0)).iatt
    holds((iatt.uid, iatt.gid) in ((1234, 2345), (host.geteuid(), host.getegid())), f"owner {iatt.uid}:{iatt.gid}")


@names(needs=Capability.XATTRS)
async def creation_sets_xattrs_from_xdata(bench: FopBench) -> None:
    xattrs = {"user.colour": b"RED", "trusted.count": bytes(4)}
    call = bench.making(xattrs=xattrs)
    gfid = (await bench.top.mkdir(call, at(ROOT_GFID, b"d"), 0o755, 0)).iatt.gfid
    fd = bench.new_fd()
    made = await bench.top.create(bench.making(xattrs=xattrs), at(ROOT_GFID, b"f"), os.O_RDWR, 0o644, 0, fd)
    for fop, each in (("mkdir", gfid), ("create", made.iatt.gfid)):
        found = (await bench.top.getxattr(bench.call(), Loc(each), None)).values
        same({key: found.get(key) for key in xattrs}, xattrs, f"xattrs from the xdata of {fop}")


@names()
async def create_opens_new_file_for_reading_and_writing(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, b"NEW", 0)
    same(bytes((await bench.top.readv(bench.call(), fd, 10, 0)).data), b"NEW", "contents")


@names()
async def create_without_o_excl_opens_existing_file(bench: FopBench) -> None:
    gfid = await bench.file(b"f", b"OLD")
    fd = bench.new_fd(gfid)
    made = await bench.top.create(bench.making(), at(ROOT_GFID, b"f"), os.O_RDWR | os.O_CREAT, 0o644, 0, fd)
    same(made.iatt.gfid, gfid, "gfid")
    same(bytes((await bench.top.readv(bench.call(), fd, 10, 0)).data), b"OLD", "contents")
    await bench.directory(b"d")
    await bench.refuses(
        errno.EISDIR, bench.top.create, bench.making(), at(ROOT_GFID, b"d"), os.O_RDWR, 0o644, 0, bench.new_fd()
    )


@names()
async def readlink_returns_exact_symlink_target(bench: FopBench) -> None:
    for number, target in enumerate((b"T", b"/absolute/../target", b"\xff\n not utf-8", b"T" * 1023)):
        gfid = await bench.symlink(b"s%d" % number, target)
        reply = await bench.top.readlink(bench.call(), Loc(gfid), 4096)
        same(bytes(reply.target), target, "target")
        iatt = await bench.iatt(gfid)
        same((iatt.is_symlink, iatt.size), (True, len(target)), "iatt")
    same(bytes((await bench.top.readlink(bench.call(), Loc(gfid), 5)).target), b"TTTTT", "truncated target")


@names()
async def readlink_of_non_symlink_is_einval(bench: FopBench) -> None:
    await bench.refuses(errno.EINVAL, bench.top.readlink, bench.call(), Loc(await bench.file()), 100)
    await bench.refuses(errno.EINVAL, bench.top.readlink, bench.call(), Loc(await bench.directory()), 100)


@names()
async def mknod_creates_regular_files_and_fifos(bench: FopBench) -> None:
    for name, kind in ((b"f", mode_bits.S_IFREG), (b"p", mode_bits.S_IFIFO)):
        made = await bench.top.mknod(bench.making(), at(ROOT_GFID, name), kind | 0o600, 0, 0)
        same(made.iatt.mode, kind | 0o600, "mode")
        same(await bench.found(name), made.iatt.gfid, "gfid at the name")


@names()
async def mknod_rejects_out_of_range_device_numbers(bench: FopBench) -> None:
    for rdev in (-1, 1 << 32, 1 << 64):
        loc = at(ROOT_GFID, b"device")
        refused = (errno.EINVAL, errno.EPERM)
        await bench.refuses(refused, bench.top.mknod, bench.making(), loc, mode_bits.S_IFCHR | 0o600, rdev, 0)
    same(await bench.names(), [], "names")


# --- links ---------------------------------------------------------------------------------------------------------


@names(needs=Capability.HARD_LINKS)
async def hard_link_shares_gfid_and_survives_unlink(bench: FopBench) -> None:
    gfid = await bench.file(b"one", b"SAME")
    directory = await bench.directory()
    made = await bench.top.link(bench.call(), Loc(gfid), at(directory, b"two"))
    same((made.iatt.gfid, made.iatt.nlink), (gfid, 2), "object")
    same(await bench.found(b"two", directory), gfid, "gfid at the second name")
    await bench.top.unlink(bench.call(), at(ROOT_GFID, b"one"))
    same((await bench.iatt(gfid)).nlink, 1, "links after one unlink")
    same(await bench.contents(gfid), b"SAME", "contents")


@names(needs=Capability.HARD_LINKS)
async def link_rejects_directory_missing_source_and_existing_target(bench: FopBench) -> None:
    file, directory = await bench.file(), await bench.directory()
    await bench.refuses(errno.EPERM, bench.top.link, bench.call(), Loc(directory), at(ROOT_GFID, b"new"))
    await bench.refuses(errno.EEXIST, bench.top.link, bench.call(), Loc(file), at(ROOT_GFID, b"directory"))
    await bench.refuses(ABSENT, bench.top.link, bench.call(), Loc(bench.new_gfid()), at(ROOT_GFID, b"new"))
    same(await bench.names(), [b"directory", b"file"], "names")


# --- removing ------------------------------------------------------------------------------------------------------


@names()
async def unlink_of_last_link_removes_entry_and_object(bench: FopBench) -> None:
    gfid = await bench.file()
    removed = await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
    holds(removed.preparent is not None and removed.postparent is not None, "no iatts of the parent")
    same(await bench.found(b"file"), None, "gfid at the removed name")
    await bench.refuses(ABSENT, bench.top.stat, bench.call(), Loc(gfid))
    await bench.refuses(errno.ENOENT, bench.top.unlink, bench.call(), at(ROOT_GFID, b"file"))


@names()
async def unlinked_open_file_supports_read_write_and_fstat(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, b"STILL", 0)
    await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
    await bench.top.writev(bench.call(), fd, b"HERE", 5)
    same(bytes((await bench.top.readv(bench.call(), fd, 100, 0)).data), b"STILLHERE", "contents")
    same((await bench.top.fstat(bench.call(), fd)).iatt.size, 9, "size")


@names()
async def unlinked_open_file_supports_every_fd_fop(bench: FopBench) -> None:
    linked, unlinked = await bench.created(b"linked"), await bench.created(b"unlinked")
    expected = await _fd_fop_results(bench, linked)
    await bench.top.unlink(bench.call(), at(ROOT_GFID, b"unlinked"))
    for (fop, found), (_, wanted) in zip(await _fd_fop_results(bench, unlinked), expected, strict=True):
        if wanted == "success":
            same(found, wanted, f"{fop} on an unlinked file")


async def _fd_fop_results(bench: FopBench, fd: Fd) -> list[tuple[str, str]]:
    """Call every fop that takes an open file. Return each one's name, with "success" or its error."""
    calls: list[tuple[str, tuple[object, ...]]] = [
        ("writev", (fd, b"DATA" * 1000, 0)),
        ("readv", (fd, 4000, 0)),
        ("fstat", (fd,)),
        ("fsetattr", (fd, NewAttributes(mode=0o600, mtime_ns=10**18))),
        ("seek", (fd, 0, SEEK_DATA)),
        ("rchecksum", (fd, 0, 4000)),
        ("copy_file_range", (fd, 0, fd, 4000, 100)),
        ("fallocate", (fd, 0, 0, 6000)),
        ("zerofill", (fd, 10, 2000)),
        ("discard", (fd, 10, 2000)),
        ("ftruncate", (fd, 100)),
        ("fsetxattr", (fd, {"user.key": b"value"})),
        ("fgetxattr", (fd, "user.key")),
        ("fremovexattr", (fd, "user.key")),
        ("fxattrop", (fd, XattropKind.ADD_ARRAY, {"trusted.conformance": bytes(4)})),
        ("lk", (fd, LockCommand.WAIT, Flock(LockType.WRITE))),
        ("lk", (fd, LockCommand.SET, Flock(LockType.UNLOCK))),
        ("finodelk", ("conformance", fd, LockCommand.WAIT, Flock(LockType.WRITE))),
        ("finodelk", ("conformance", fd, LockCommand.SET, Flock(LockType.UNLOCK))),
        ("fsync", (fd,)),
        ("flush", (fd,)),
    ]
    results = []
    for fop, args in calls:
        try:
            await getattr(bench.top, fop)(bench.call(), *args)
        except OSError as error:
            results.append((fop, str(error)))
        else:
            results.append((fop, "success"))
    return results


@names(needs=Capability.LOCKS)
async def finodelk_survives_unlink_and_can_be_released(bench: FopBench) -> None:
    fd = await bench.created()

    def finodelk(owner: bytes, type: LockType) -> Awaitable[object]:
        return bench.top.finodelk(bench.call(owner), "conformance", fd, LockCommand.SET, Flock(type))

    await finodelk(OWNER, LockType.WRITE)
    await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
    await bench.refuses(errno.EAGAIN, finodelk, OTHER, LockType.WRITE)
    await finodelk(OWNER, LockType.UNLOCK)
    await finodelk(OTHER, LockType.WRITE)


@names()
async def unlink_rejects_directory_and_rmdir_rejects_file(bench: FopBench) -> None:
    await bench.file(b"f")
    await bench.directory(b"d")
    await bench.refuses(errno.EISDIR, bench.top.unlink, bench.call(), at(ROOT_GFID, b"d"))
    await bench.refuses(errno.ENOTDIR, bench.top.rmdir, bench.call(), at(ROOT_GFID, b"f"))
    same(await bench.names(), [b"d", b"f"], "names")


@names()
async def rmdir_removes_only_empty_directories(bench: FopBench) -> None:
    directory = await bench.directory(b"d")
    await bench.file(b"f", parent=directory)
    await bench.refuses(errno.ENOTEMPTY, bench.top.rmdir, bench.call(), at(ROOT_GFID, b"d"))
    await bench.top.unlink(bench.call(), at(directory, b"f"))
    await bench.top.rmdir(bench.call(), at(ROOT_GFID, b"d"))
    await bench.refuses(ABSENT, bench.top.stat, bench.call(), Loc(directory))
    await bench.refuses(errno.ENOENT, bench.top.rmdir, bench.call(), at(ROOT_GFID, b"d"))
    await bench.refuses(errno.ESTALE, bench.top.mkdir, bench.making(), at(directory, b"x"), 0o755, 0)


# --- renaming ------------------------------------------------------------------------------------------------------


@names()
async def rename_preserves_gfid_contents_and_open_fds(bench: FopBench) -> None:
    gfid = await bench.file(b"old", b"SAME")
    directory = await bench.directory(b"d")
    fd = await bench.opened(gfid)
    renamed = await bench.top.rename(bench.call(), at(ROOT_GFID, b"old"), at(directory, b"new"))
    same(renamed.iatt.gfid, gfid, "gfid")
    same([await bench.found(b"old"), await bench.found(b"new", directory)], [None, gfid], "old and new name")
    parents = (renamed.post_old_parent, renamed.post_new_parent)
    same([each and each.gfid for each in parents], [ROOT_GFID, directory], "parents in the reply")
    await bench.top.writev(bench.call(), fd, b"+", 4)
    same(await bench.contents(gfid), b"SAME+", "contents")


@names(needs=Capability.ATOMIC_RENAME)
async def rename_replaces_existing_file_or_empty_directory(bench: FopBench) -> None:
    old, replaced = await bench.file(b"old", b"OLD"), await bench.file(b"new", b"REPLACED")
    fd = await bench.opened(replaced)
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"old"), at(ROOT_GFID, b"new"))
    same(await bench.names(), [b"new"], "names")
    same(await bench.found(b"new"), old, "gfid at the new name")
    same(
        bytes((await bench.top.readv(bench.call(), fd, 100, 0)).data),
        b"REPLACED",
        "contents of the replaced file through its open fd",
    )
    source, empty = await bench.directory(b"source"), await bench.directory(b"empty")
    await bench.file(b"f", parent=source)
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"source"), at(ROOT_GFID, b"empty"))
    same(await bench.found(b"empty"), source, "gfid of the directory")
    await bench.refuses(ABSENT, bench.top.stat, bench.call(), Loc(empty))


@names()
async def invalid_rename_fails_and_changes_nothing(bench: FopBench) -> None:
    directory, full = await bench.directory(b"d"), await bench.directory(b"full")
    await bench.file(b"in", parent=full)
    await bench.file(b"f")
    inner = await bench.directory(b"inner", directory)

    async def refuses(code: int | tuple[int, ...], old: bytes, new: bytes) -> None:
        await bench.refuses(code, bench.top.rename, bench.call(), at(ROOT_GFID, old), at(ROOT_GFID, new))

    await refuses(errno.ENOENT, b"missing", b"x")
    await refuses(errno.EISDIR, b"f", b"d")
    await refuses(errno.ENOTDIR, b"d", b"f")
    await refuses((errno.ENOTEMPTY, errno.EEXIST), b"d", b"full")
    await bench.refuses(errno.EINVAL, bench.top.rename, bench.call(), at(ROOT_GFID, b"d"), at(inner, b"x"))
    await bench.refuses(errno.ESTALE, bench.top.rename, bench.call(), at(ROOT_GFID, b"f"), at(bench.new_gfid(), b"x"))
    same(await bench.names(), [b"d", b"f", b"full"], "names")
    same([await bench.names(full), await bench.names(directory)], [[b"in"], [b"inner"]], "names below")


@names()
async def rename_onto_itself_changes_nothing(bench: FopBench) -> None:
    gfid = await bench.file(b"f", b"SAME")
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"f"), at(ROOT_GFID, b"f"))
    same([await bench.found(b"f"), await bench.contents(gfid)], [gfid, b"SAME"], "object and contents")


@names(needs=Capability.HARD_LINKS)
async def rename_onto_own_hard_link_keeps_both_entries(bench: FopBench) -> None:
    gfid = await bench.file(b"one")
    await bench.top.link(bench.call(), Loc(gfid), at(ROOT_GFID, b"two"))
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"one"), at(ROOT_GFID, b"two"))
    same(await bench.names(), [b"one", b"two"], "names")


@names()
async def conditional_rename_replaces_only_the_expected_file(bench: FopBench) -> None:
    def expecting(gfid: Gfid) -> Call:
        return bench.call(xdata={IF_TARGET_KEY: bytes(gfid)})

    moved, replaced = await bench.file(b"source"), await bench.file(b"target")
    if not features_of(bench.top).conditional_rename:
        raise NotApplicable(why_no_conditions(bench.top))
    source, target, free = (at(ROOT_GFID, name) for name in (b"source", b"target", b"free"))
    for expected, new in ((NULL_GFID, target), (moved, target), (replaced, free), (NULL_GFID, source)):
        await bench.refuses(errno.EEXIST, bench.top.rename, expecting(expected), source, new)
    same([await bench.found(b"source"), await bench.found(b"target")], [moved, replaced], "files after the refusals")
    await bench.top.rename(expecting(replaced), source, target)
    await bench.refuses(errno.ENOENT, bench.top.rename, expecting(replaced), source, target)
    await bench.top.rename(expecting(NULL_GFID), target, free)
    same([await bench.names(), await bench.found(b"free")], [[b"free"], moved], "names and gfid after the renames")


# --- listing ----------------------------------------------------------------------------------------------------------

directories = Chapter()


@directories()
async def readdir_lists_each_entry_once_at_any_page_size(bench: FopBench) -> None:
    wanted = sorted(b"name-%03d" % number for number in range(40))
    for name in wanted:
        await bench.file(name)
    for size in (1, 300, 1 << 17):
        for plus in (False, True):
            entries = await bench.listed(ROOT_GFID, size, plus)
            same(sorted(entry.name for entry in entries), wanted, f"names, {size} bytes at a time")


@directories()
async def readdir_omits_dot_entries_and_brick_metadata(bench: FopBench) -> None:
    same(await bench.names(), [], "names in an empty root")
    await bench.directory(b"d")
    same(await bench.names(), [b"d"], "names")


@directories()
async def readdir_reports_correct_or_unknown_file_type(bench: FopBench) -> None:
    await bench.file(b"f")
    await bench.directory(b"d")
    await bench.symlink(b"s")
    wanted = {b"f": mode_bits.S_IFREG >> 12, b"d": mode_bits.S_IFDIR >> 12, b"s": mode_bits.S_IFLNK >> 12}
    for entry in await bench.listed():
        holds(entry.kind in (wanted[entry.name], 0), f"kind of {entry.name!r}: {entry.kind}")


def _require_listed_attributes(bench: FopBench) -> None:
    for node in with_modes(children_first(bench.top)).values():
        if node.mode.strict_reads and not node.is_strict:
            raise NotApplicable(f"{node.name} reads strictly under the blame rules, and so lists no attributes")


@directories()
async def readdirp_returns_iatt_of_each_entry(bench: FopBench) -> None:
    _require_listed_attributes(bench)
    wanted = {b"f": await bench.file(b"f", b"123"), b"d": await bench.directory(b"d")}
    found = {entry.name: entry.iatt and entry.iatt.gfid for entry in await bench.listed(plus=True)}
    same(found, wanted, "gfids")


@directories()
async def readdirp_returns_xattrs_requested_in_xdata(bench: FopBench) -> None:
    _require_listed_attributes(bench)
    gfid = await bench.file(b"f")
    await bench.top.setxattr(bench.call(), Loc(gfid), {"user.colour": b"RED"})
    fd = await bench.opened_directory()
    reply = await bench.top.readdirp(bench.asking("user.colour"), fd, 4096, 0)
    same([dict(entry.xdata or {}).get("user.colour") for entry in reply.entries], [b"RED"], "xdata")


@directories()
async def readdir_lists_surviving_entries_once_during_unlinks(bench: FopBench) -> None:
    for number in range(20):
        await bench.file(b"stays-%02d" % number)
        await bench.file(b"goes-%02d" % number)
    fd = await bench.opened_directory()
    seen: list[bytes] = []
    offset, end = 0, False
    while not end:
        reply = await bench.top.readdir(bench.call(), fd, 200, offset)
        seen += [entry.name for entry in reply.entries]
        end = reply.end
        offset = reply.entries[-1].offset if reply.entries else 0
        for name in await bench.names():
            if name.startswith(b"goes"):
                await bench.top.unlink(bench.call(), at(ROOT_GFID, name))
                break
    stayed = sorted(name for name in seen if name.startswith(b"stays"))
    same(stayed, [b"stays-%02d" % number for number in range(20)], "names that stayed")


@directories()
async def readdir_resumed_at_any_offset_returns_same_remainder(bench: FopBench) -> None:
    await bench.directory(b"d")
    for number in range(5):
        await bench.file(b"f%d" % number)
    for number in range(3):  # in a cluster, a renamed file may not be where its name suggests
        await bench.top.rename(bench.call(), at(ROOT_GFID, b"f%d" % number), at(ROOT_GFID, b"%d" % number))
    fd = await bench.opened_directory()
    whole = [(entry.name, entry.offset) for entry in await bench.listed_through(fd)]

    async def resume(on: Fd, position: int, size: int, plus: bool, how: str) -> None:
        name, offset = whole[position]
        rest = [(entry.name, entry.offset) for entry in await bench.listed_through(on, size, plus, offset)]
        same(rest, whole[position + 1 :], f"names and offsets after {name!r}, {how}, in pages of {size} bytes")

    for position, (size, plus) in zip(range(len(whole)), cycle(product((1, 500, 4096), (False, True)))):
        await resume(fd, position, size, plus, "after the end was reached")
        await bench.top.readdir(bench.call(), fd, 1, 0)
        await resume(fd, position, size, plus, "after a rewind")
        await resume(await bench.opened_directory(), position, size, plus, "on a new fd")


@directories()
async def readdir_after_rewind_includes_new_entries(bench: FopBench) -> None:
    await bench.file(b"first")
    fd = await bench.opened_directory()
    same([entry.name for entry in await bench.listed_through(fd)], [b"first"], "names")
    await bench.file(b"second")
    again = await bench.listed_through(fd)
    same(sorted(entry.name for entry in again), [b"first", b"second"], "names from the beginning again")


@directories()
async def opendir_rejects_file_and_missing_object(bench: FopBench) -> None:
    file = await bench.file()
    await bench.refuses(errno.ENOTDIR, bench.top.opendir, bench.call(), Loc(file), bench.new_fd(file))
    gone = bench.new_gfid()
    await bench.refuses(errno.ESTALE, bench.top.opendir, bench.call(), Loc(gone), bench.new_fd(gone))


@directories()
async def fsyncdir_succeeds_with_and_without_datasync(bench: FopBench) -> None:
    fd = await bench.opened_directory()
    await bench.top.fsyncdir(bench.call(), fd, 0)
    await bench.top.fsyncdir(bench.call(), fd, 1)


@directories()
async def directory_link_count_tracks_subdirectories(bench: FopBench) -> None:
    """Some file systems always report a link count of 1."""
    directory = await bench.directory(b"d")
    await bench.directory(b"one", directory)
    await bench.directory(b"two", directory)
    holds((await bench.iatt(directory)).nlink in (4, 1), "links of a directory with two in it")
    await bench.top.rename(bench.call(), at(directory, b"one"), at(ROOT_GFID, b"one"))
    holds((await bench.iatt(directory)).nlink in (3, 1), "links after one subdirectory was moved out")


@directories()
async def writable_open_or_truncate_of_directory_is_eisdir(bench: FopBench) -> None:
    directory = await bench.directory(b"d")
    fd = bench.new_fd(directory)
    await bench.refuses(errno.EISDIR, bench.top.open, bench.call(), Loc(directory), os.O_RDWR, fd)
    await bench.refuses(errno.EISDIR, bench.top.open, bench.call(), Loc(directory), os.O_WRONLY, fd)
    await bench.refuses(errno.EISDIR, bench.top.truncate, bench.call(), Loc(directory), 0)


@directories()
async def readdir_tolerates_extreme_sizes_and_offsets(bench: FopBench) -> None:
    for name in (b"a", b"b", b"c"):
        await bench.file(name)
    for plus, piece in enumerate((bench.top.readdir, bench.top.readdirp)):
        for size in (1 << 31, 1 << 32, (1 << 63) - 1):
            found = await bench.listed(ROOT_GFID, size, bool(plus))
            same(sorted(entry.name for entry in found), [b"a", b"b", b"c"], f"names, {size} bytes wanted")
        for offset in ((1 << 63) - 1, 1 << 63, -1, 1 << 64):
            fd = await bench.opened_directory()
            try:
                reply = await piece(bench.call(), fd, 4096, offset)
            except OSError as error:
                holds(error.errno in (errno.EINVAL, errno.EOVERFLOW), f"a listing from {offset}: {error!r}")
            else:
                names = [entry.name for entry in reply.entries]
                same(len(set(names)), len(names), f"distinct names listed, from {offset}")
