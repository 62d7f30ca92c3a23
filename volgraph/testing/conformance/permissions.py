"""Contracts for the permissions of callers other than root."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import wraps

from volgraph.graph import NOW_NS, ROOT_GFID, Call, Capability, Gfid, Iatt, Loc, NewAttributes, host
from volgraph.translators.storage import permissions as acls

from .harness import Broken, Chapter, FopBench, Run, at, holds, same

permissions = Chapter()

OWNER = Call(1234, 2345, lk_owner=b"owner")
MEMBER = Call(1235, 1, (7, 2345), lk_owner=b"member")
OTHER_USER = Call(1236, 2346, lk_owner=b"stranger")
CALLERS = (OWNER, MEMBER, OTHER_USER)


def multi_user(run: Callable[[FopBench], Awaitable[None]]) -> Run:
    """Decorate a contract that needs objects with different owners, and make the root directory world-writable.

    The contract is skipped on a brick that runs as an unprivileged user. All objects on such a brick belong to that
    user, and the kernel does the permission checks.
    """

    @wraps(run)
    async def guarded(bench: FopBench) -> None:
        await bench.top.setattr(bench.call(), Loc(ROOT_GFID), NewAttributes(mode=0o777))
        probe = await bench.top.mkdir(creation_call(bench, OWNER), at(ROOT_GFID, b"probe"), 0o755, 0)
        await bench.top.rmdir(bench.call(), at(ROOT_GFID, b"probe"))
        if probe.iatt.uid == OWNER.uid:
            await run(bench)

    return guarded


def creation_call(bench: FopBench, caller: Call) -> Call:
    """Return a `Call` with the credentials of `caller` for creating an object."""
    return caller.with_xdata({"gfid-req": bench.new_gfid()})


async def owned(bench: FopBench, mode: int, name: bytes = b"file", parent: Gfid = ROOT_GFID) -> Gfid:
    """Create a file owned by `OWNER`."""
    gfid = await bench.file(name, b"CONTENTS", parent)
    await set_owner_and_mode(bench, gfid, mode)
    return gfid


async def owned_directory(bench: FopBench, mode: int, name: bytes = b"directory") -> Gfid:
    gfid = await bench.directory(name)
    await set_owner_and_mode(bench, gfid, mode)
    return gfid


async def set_owner_and_mode(bench: FopBench, gfid: Gfid, mode: int) -> None:
    await bench.top.setattr(bench.call(), Loc(gfid), NewAttributes(uid=OWNER.uid, gid=OWNER.gid))
    await bench.top.setattr(bench.call(), Loc(gfid), NewAttributes(mode=mode))


OPENED, REFUSED = "success", "EACCES"


async def try_open(bench: FopBench, caller: Call, gfid: Gfid, flags: int) -> str:
    fd = bench.new_fd(gfid, flags)
    try:
        await bench.top.open(caller, Loc(gfid), flags, fd)
    except PermissionError as error:
        if error.errno != errno.EACCES:
            raise Broken(f"open: {error!r}, expected EACCES or success") from error
        return REFUSED
    bench.close(fd)
    return OPENED


async def iatt_of(bench: FopBench, gfid: Gfid) -> Iatt:
    return (await bench.top.stat(bench.call(), Loc(gfid))).iatt


@permissions()
@multi_user
async def open_enforces_owner_group_and_other_permissions(bench: FopBench) -> None:
    gfid = await owned(bench, 0o640)
    for flags, allowed in ((os.O_RDONLY, (OWNER, MEMBER)), (os.O_WRONLY, (OWNER,)), (os.O_RDWR, (OWNER,))):
        for caller in CALLERS:
            expected = OPENED if caller in allowed else REFUSED
            same(await try_open(bench, caller, gfid, flags), expected, f"open by uid {caller.uid}, flags {flags}")
    await set_owner_and_mode(bench, gfid, 0o066)
    found = [await try_open(bench, caller, gfid, os.O_RDWR) for caller in CALLERS]
    same(found, [REFUSED, OPENED, OPENED], "open of mode 0066 by the owner, the group and others")
    same(await try_open(bench, OWNER, gfid, os.O_RDONLY | os.O_TRUNC), REFUSED, "O_TRUNC without write permission")


@permissions()
@multi_user
async def data_fops_deny_caller_without_permission(bench: FopBench) -> None:
    gfid = await owned(bench, 0o600)
    refuses, top, fd = bench.refuses, bench.top, bench.new_fd(gfid)
    await refuses(errno.EACCES, top.readv, OTHER_USER, fd, 10, 0)
    await refuses(errno.EACCES, top.writev, OTHER_USER, bench.new_fd(gfid), b"X", 0)
    await refuses(errno.EACCES, top.truncate, OTHER_USER, Loc(gfid), 1)
    await refuses(errno.EACCES, top.access, OTHER_USER, Loc(gfid), 4)
    await refuses(errno.EACCES, top.setattr, OTHER_USER, Loc(gfid), NewAttributes(size=1))
    found = (await top.lookup(OTHER_USER.with_xdata({"glusterfs.content": 100}), Loc(gfid))).xdata or {}
    holds("glusterfs.content" not in found, "a lookup returned the contents without read permission")
    same(await bench.contents(gfid), b"CONTENTS", "contents")


@permissions()
@multi_user
async def open_fd_keeps_access_after_chmod(bench: FopBench) -> None:
    gfid = await owned(bench, 0o666)
    fd = bench.new_fd(gfid)
    await bench.top.open(OTHER_USER, Loc(gfid), os.O_RDWR, fd)
    await bench.top.setattr(OWNER, Loc(gfid), NewAttributes(mode=0))
    await bench.top.writev(OTHER_USER, fd, b"C", 0)
    await bench.top.ftruncate(OTHER_USER, fd, 4)
    same(bytes((await bench.top.readv(OTHER_USER, fd, 10, 0)).data), b"CONT", "what is read")
    same(await try_open(bench, OTHER_USER, gfid, os.O_RDONLY), REFUSED, "opened once more")


@permissions()
@multi_user
async def create_of_read_only_file_returns_writable_fd(bench: FopBench) -> None:
    fd = bench.new_fd()
    made = await bench.top.create(creation_call(bench, OWNER), at(ROOT_GFID, b"f"), os.O_RDWR | os.O_EXCL, 0o444, 0, fd)
    fd.gfid = made.iatt.gfid
    same((await bench.top.writev(OWNER, fd, b"ONCE", 0)).count, 4, "bytes written")
    same(await try_open(bench, OWNER, fd.gfid, os.O_WRONLY), REFUSED, "opened again to write")


@permissions()
@multi_user
async def entry_changes_require_directory_write_permission(bench: FopBench) -> None:
    parent = await owned_directory(bench, 0o755)
    await owned(bench, 0o644, b"there", parent)
    top, refuses, new, there = bench.top, bench.refuses, at(parent, b"new"), at(parent, b"there")
    call = creation_call(bench, OTHER_USER)
    await refuses(errno.EACCES, top.mkdir, call, new, 0o755, 0)
    await refuses(errno.EACCES, top.symlink, call, b"t", new, 0)
    await refuses(errno.EACCES, top.mknod, call, new, stat.S_IFREG | 0o644, 0, 0)
    await refuses(errno.EACCES, top.create, call, new, os.O_RDWR | os.O_EXCL, 0o644, 0, bench.new_fd())
    await refuses(errno.EEXIST, top.mkdir, creation_call(bench, OTHER_USER), there, 0o755, 0)
    await refuses(errno.EACCES, top.unlink, call, there)
    await refuses(errno.EACCES, top.rename, call, there, at(ROOT_GFID, b"stolen"))
    same(await bench.names(parent), [b"there"], "names")
    await top.mkdir(creation_call(bench, OWNER), new, 0o755, 0)
    await top.rmdir(OWNER, new)
    await top.rename(OWNER, there, new)
    await top.unlink(OWNER, new)


@permissions()
@multi_user
async def sticky_directory_protects_entries_of_other_users(bench: FopBench) -> None:
    await bench.top.setattr(bench.call(), Loc(ROOT_GFID), NewAttributes(mode=0o1777))
    await owned(bench, 0o666, b"f")
    await bench.top.mkdir(creation_call(bench, OTHER_USER), at(ROOT_GFID, b"mine"), 0o755, 0)
    await bench.refuses(errno.EPERM, bench.top.unlink, OTHER_USER, at(ROOT_GFID, b"f"))
    await bench.refuses(errno.EPERM, bench.top.rename, OTHER_USER, at(ROOT_GFID, b"f"), at(ROOT_GFID, b"g"))
    await bench.top.rename(OTHER_USER, at(ROOT_GFID, b"mine"), at(ROOT_GFID, b"still mine"))
    await bench.top.unlink(OWNER, at(ROOT_GFID, b"f"))


@permissions()
@multi_user
async def opendir_requires_read_and_lookup_requires_execute_permission(bench: FopBench) -> None:
    parent = await owned_directory(bench, 0o744)
    await owned(bench, 0o666, b"f", parent)
    await bench.refuses(errno.EACCES, bench.top.lookup, OTHER_USER, at(parent, b"f"))
    await bench.refuses(errno.EACCES, bench.top.lookup, OTHER_USER, at(parent, b"none"))
    fd = bench.new_fd(parent, os.O_RDONLY, is_dir=True)
    await bench.top.opendir(OTHER_USER, Loc(parent), fd)
    names = [entry.name for entry in (await bench.top.readdir(OTHER_USER, fd, 4096, 0)).entries]
    same(names, [b"f"], "names listed")
    await set_owner_and_mode(bench, parent, 0o711)
    await bench.top.lookup(OTHER_USER, at(parent, b"f"))
    await bench.refuses(errno.ENOENT, bench.top.lookup, OTHER_USER, at(parent, b"none"))
    await bench.refuses(errno.EACCES, bench.top.opendir, OTHER_USER, Loc(parent), bench.new_fd(parent, is_dir=True))


@permissions()
@multi_user
async def setattr_by_non_owner_is_eperm(bench: FopBench) -> None:
    gfid = await owned(bench, 0o666)
    loc, setattr_ = Loc(gfid), bench.top.setattr
    changes = (
        NewAttributes(mode=0o777),
        NewAttributes(uid=OTHER_USER.uid),
        NewAttributes(gid=OTHER_USER.gid),
        NewAttributes(atime_ns=5, mtime_ns=5),
    )
    for new in changes:
        await bench.refuses(errno.EPERM, setattr_, OTHER_USER, loc, new)
    await bench.refuses(errno.EPERM, setattr_, OWNER, loc, NewAttributes(uid=OTHER_USER.uid))
    await bench.refuses(errno.EPERM, setattr_, OWNER, loc, NewAttributes(gid=OTHER_USER.gid))
    in_two_groups = Call(OWNER.uid, OWNER.gid, (777,))
    await setattr_(in_two_groups, loc, NewAttributes(gid=777))
    await setattr_(OWNER, loc, NewAttributes(mode=0o640))
    await setattr_(OWNER, loc, NewAttributes(atime_ns=5, mtime_ns=6))
    iatt = await iatt_of(bench, gfid)
    same((iatt.uid, iatt.gid, iatt.mode & 0o7777, iatt.mtime_ns), (OWNER.uid, 777, 0o640, 6), "attributes")


@permissions()
@multi_user
async def write_permission_allows_setting_current_time(bench: FopBench) -> None:
    gfid = await owned(bench, 0o602)
    await bench.top.setattr(bench.call(), Loc(gfid), NewAttributes(atime_ns=5, mtime_ns=5))
    now = NewAttributes(atime_ns=NOW_NS, mtime_ns=NOW_NS)
    await bench.top.setattr(OTHER_USER, Loc(gfid), now)
    holds((await iatt_of(bench, gfid)).mtime_ns > 5, "the time has not changed")
    await bench.refuses(errno.EACCES, bench.top.setattr, MEMBER, Loc(gfid), now)


@permissions(brick=True)
@multi_user
async def write_by_non_owner_clears_setuid_and_setgid(bench: FopBench) -> None:
    gfid = await owned(bench, 0o6777)
    fd = bench.new_fd(gfid)
    await bench.top.open(OTHER_USER, Loc(gfid), os.O_RDWR, fd)
    same((await iatt_of(bench, gfid)).mode & 0o7777, 0o6777, "mode when opened")
    await bench.top.writev(OTHER_USER, fd, b"X", 0)
    same((await iatt_of(bench, gfid)).mode & 0o7777, 0o777, "mode when written")


@permissions(needs=Capability.XATTRS)
@multi_user
async def xattr_fops_enforce_mode_and_namespace_permissions(bench: FopBench) -> None:
    gfid = await owned(bench, 0o600)
    loc, top, refuses = Loc(gfid), bench.top, bench.refuses
    await top.setxattr(OWNER, loc, {"user.a": b"1"})
    await top.setxattr(bench.call(), loc, {"trusted.a": b"1"})
    await refuses(errno.EACCES, top.getxattr, OTHER_USER, loc, "user.a")
    await refuses(errno.EACCES, top.setxattr, OTHER_USER, loc, {"user.a": b"2"})
    await refuses(errno.EACCES, top.removexattr, OTHER_USER, loc, "user.a")
    await refuses(errno.ENODATA, top.getxattr, OWNER, loc, "trusted.a")
    await refuses(errno.EPERM, top.setxattr, OWNER, loc, {"trusted.a": b"2"})
    await refuses(errno.EPERM, top.setxattr, OWNER, loc, {"security.a": b"2"})
    await refuses(errno.EPERM, top.removexattr, OWNER, loc, "trusted.a")
    same((await top.getxattr(OTHER_USER, loc, None)).values, {}, "xattrs listed by another user")
    same((await top.getxattr(OWNER, loc, None)).values, {"user.a": b"1"}, "xattrs listed by the owner")


@permissions(needs=Capability.XATTRS, optional=True, brick=True)
@multi_user
async def acl_grants_access_to_named_user(bench: FopBench) -> None:
    gfid = await owned(bench, 0o600)
    names = [(acls.USER_OBJ, 6), (acls.USER, 4, OTHER_USER.uid), (acls.GROUP_OBJ, 0), (acls.MASK, 6), (acls.OTHER, 0)]
    value = acls.packed([acls.AclEntry(*name) for name in names])
    await bench.refuses(errno.EPERM, bench.top.setxattr, OTHER_USER, Loc(gfid), {acls.ACCESS: value})
    await bench.top.setxattr(OWNER, Loc(gfid), {acls.ACCESS: value})
    same(await try_open(bench, OTHER_USER, gfid, os.O_RDONLY), OPENED, "read by the user named in the ACL")
    same(await try_open(bench, OTHER_USER, gfid, os.O_RDWR), REFUSED, "written by the user named in the ACL")
    same(await try_open(bench, MEMBER, gfid, os.O_RDONLY), REFUSED, "read by the group")
    same((await iatt_of(bench, gfid)).mode & 0o777, 0o660, "the mode derived from the ACL")
    await bench.top.setattr(OWNER, Loc(gfid), NewAttributes(mode=0o600))
    same(await try_open(bench, OTHER_USER, gfid, os.O_RDONLY), REFUSED, "read after the mask was cleared")


@permissions()
@multi_user
async def default_acl_overrides_umask(bench: FopBench) -> None:
    directory = (await bench.top.mkdir(creation_call(bench, OWNER), at(ROOT_GFID, b"folder"), 0o755, 0)).iatt.gfid
    names = [(acls.USER_OBJ, 7), (acls.USER, 7, OTHER_USER.uid), (acls.GROUP_OBJ, 5), (acls.MASK, 7), (acls.OTHER, 0)]
    value = acls.packed([acls.AclEntry(*name) for name in names])
    await bench.top.setxattr(OWNER, Loc(directory), {acls.DEFAULT: value})
    file = (await bench.top.mknod(creation_call(bench, OWNER), at(directory, b"f"), 0o666, 0, 0o077)).iatt
    same(file.mode & 0o777, 0o660, "the mode of a new file")
    same(await try_open(bench, OTHER_USER, file.gfid, os.O_RDWR), OPENED, "written by the user named in the ACL")
    below = (await bench.top.mkdir(creation_call(bench, OWNER), at(directory, b"d"), 0o777, 0o077)).iatt
    same(below.mode & 0o777, 0o770, "the mode of a new directory")


@permissions()
@multi_user
async def internal_calls_bypass_permission_checks(bench: FopBench) -> None:
    gfid = await owned(bench, 0)
    healer = Call(OTHER_USER.uid, OTHER_USER.gid, pid=-6)
    same(await try_open(bench, healer, gfid, os.O_RDWR), OPENED, "opened")
    await bench.top.setattr(healer, Loc(gfid), NewAttributes(mode=0o600, uid=0))


@permissions()
@multi_user
async def mknod_of_device_by_non_root_is_eperm(bench: FopBench) -> None:
    device = stat.S_IFCHR | 0o666
    call, loc = creation_call(bench, OWNER), at(ROOT_GFID, b"null")
    await bench.refuses(errno.EPERM, bench.top.mknod, call, loc, device, host.makedev(1, 3), 0)
    same(await bench.found(b"null"), None, "gfid of the refused device")
