"""storage/posix as an unprivileged user: no trusted.* xattrs, enforced modes, and files of other owners.

Under root, each test runs in a child process as the user `nobody`.
"""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

from tests.support.storage.bricks import AS_ROOT, fails, running
from tests.support.storage.disk_faults import SelectiveDisk, seams_with
from tests.support.storage.unprivileged import USER, as_user, user_directory
from volgraph import Volume
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, NewAttributes, XattropKind
from volgraph.translators.storage import permissions as acls

HEAL = Call(pid=-6)
"""An internal call, as the healer makes it."""

needs_root = pytest.mark.skipif(not AS_ROOT, reason="needs root, to make files of another owner")


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that the ordinary user owns and can reach."""
    with user_directory() as path:
        yield path


both_backends = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.mark.slow
@both_backends
def test_unprivileged_brick_keeps_gfids_and_counters_for_any_mode(directory: Path, backend: str) -> None:
    async def scenario(directory: Path) -> None:
        made = {}
        async with running(directory) as bench:
            brick = bench.brick
            assert brick.brick.metadata.apart, "auto means sidecar"
            for mode in (0o644, 0o444, 0o400, 0o000):
                made[b"f%o" % mode] = await bench.file(b"f%o" % mode, b"data", mode=mode)
                made[b"d%o" % mode] = await bench.dir(b"d%o" % mode, mode=mode)
            made[b"d555"] = await bench.dir(b"d555", mode=0o555)
            made[b"l"] = (await bench.symlink(b"l", b"/etc/passwd")).iatt.gfid
            fifo = await brick.mknod(bench.call(), Loc(parent=ROOT_GFID, name=b"p"), stat.S_IFIFO | 0o400, 0, 0)
            made[b"p"] = fifo.iatt.gfid
            for gfid in made.values():
                await brick.xattrop(Call(), Loc(gfid), XattropKind.ADD_ARRAY, {"trusted.afr.x": b"\0\0\0\1" * 3})
            with fails(errno.EPERM):
                loc = Loc(parent=ROOT_GFID, name=b"dev")
                brick.mknod(bench.call(), loc, stat.S_IFCHR | 0o600, os.makedev(1, 3), 0)
            with fails(errno.EPERM):
                brick.setattr(Call(), Loc(made[b"f644"]), NewAttributes(uid=0))
            with fails(errno.EACCES):
                await bench.opened(made[b"f444"])
            with fails(errno.EACCES):
                brick.mkdir(bench.call(), Loc(parent=made[b"d555"], name=b"x"), 0o755, 0)
        async with running(directory) as bench:
            for name, gfid in made.items():
                assert await bench.find(name) == gfid
                iatt = (await bench.brick.stat(Call(), Loc(gfid))).iatt
                assert iatt.nlink == (2 if iatt.is_dir else 1)
                assert (await bench.brick.getxattr(Call(), Loc(gfid), "trusted.afr.x")).values
            assert set(bench.brick.brick.index.listed["xattrop"]) == set(made.values())
            for name, gfid in made.items():
                iatt = (await bench.brick.stat(Call(), Loc(gfid))).iatt
                remove = bench.brick.rmdir if iatt.is_dir else bench.brick.unlink
                await remove(Call(), Loc(parent=ROOT_GFID, name=name))
            assert await bench.names() == []

    as_user(backend, scenario, directory)


@both_backends
def test_healer_bypasses_file_modes_and_restores_them(directory: Path, backend: str) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            brick = bench.brick
            file, subdirectory = await bench.file(b"f", b"old", mode=0o444), await bench.dir(b"d", mode=0o555)
            unreadable = await bench.file(b"shut", b"secret", mode=0)
            await brick.ftruncate(HEAL, Fd(file), 0)
            await brick.writev(HEAL, Fd(file), b"mended", 0)
            await brick.setxattr(HEAL, Loc(file), {"user.mine": b"1"})
            assert bytes((await brick.readv(HEAL, Fd(unreadable), 100, 0)).data) == b"secret"
            create_call = Call(pid=-6, xdata={"gfid-req": bench.gfid()})
            await brick.mkdir(create_call, Loc(parent=subdirectory, name=b"made"), 0o555, 0)
            await brick.rename(HEAL, Loc(parent=subdirectory, name=b"made"), Loc(parent=subdirectory, name=b"moved"))

            assert await bench.read(file) == b"mended"
            assert await bench.names(subdirectory) == [b"moved"]
            for gfid, mode in ((file, 0o444), (subdirectory, 0o555), (unreadable, 0)):
                assert stat.S_IMODE((await brick.stat(Call(), Loc(gfid))).iatt.mode) == mode
            assert brick.brick.metadata.lent() == {}
            with fails(errno.EACCES):
                brick.writev(Call(pid=1), Fd(file), b"x", 0)
            with fails(errno.EACCES):
                brick.rmdir(Call(pid=1), Loc(parent=subdirectory, name=b"moved"))
            await brick.rmdir(HEAL, Loc(parent=subdirectory, name=b"moved"))
            assert await bench.names(subdirectory) == []

    as_user(backend, scenario, directory)


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
def test_replies_to_healer_carry_original_modes_and_acl(directory: Path, io_mode: str) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory, io_mode=io_mode) as bench:
            brick, parent = bench.brick, await bench.dir(b"d")
            file = await bench.file(b"f", b"x", parent)
            tags = (acls.USER_OBJ, acls.GROUP_OBJ, acls.MASK, acls.OTHER)
            acl = acls.packed([acls.AclEntry(tag, 2, 0xFFFFFFFF) for tag in tags])
            await brick.setxattr(Call(), Loc(file), {"user.note": b"x"})
            await brick.setxattr(Call(), Loc(file), {acls.ACCESS: acl})
            await brick.setattr(Call(), Loc(parent), NewAttributes(mode=0o400))

            found = await brick.lookup(HEAL.with_xdata({"list-xattr": 1}), Loc(file, parent, b"f"))
            assert (found.iatt.mode, found.iatt.nlink) == (stat.S_IFREG | 0o222, 1)
            assert found.xdata == {"user.note": b"x", acls.ACCESS: acl}
            made = await brick.link(HEAL, Loc(file), Loc(parent=parent, name=b"g"))
            modes = [stat.S_IMODE(iatt.mode) for iatt in (made.iatt, made.preparent, made.postparent)]
            assert modes == [0o222, 0o400, 0o400]

    as_user("asyncio", scenario, directory)


def test_startup_restores_mode_left_widened_by_killed_process(directory: Path) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            file, changed = await bench.file(b"f", mode=0o444), await bench.file(b"g", mode=0o444)
            for gfid in (file, changed):
                bench.brick.brick.metadata.lend(gfid, 0o444, 0o644)
        os.chmod(directory / "f", 0o644)
        os.chmod(directory / "g", 0o600)
        async with running(directory) as bench:
            for gfid, mode in ((file, 0o444), (changed, 0o600)):
                assert stat.S_IMODE((await bench.brick.stat(Call(), Loc(gfid))).iatt.mode) == mode
            assert bench.brick.brick.metadata.lent() == {}

    as_user("asyncio", scenario, directory)


def test_widened_mode_is_restored_at_next_start_after_failed_chmod(directory: Path) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            bench.brick.brick.metadata.lend(await bench.file(b"f", mode=0o444), 0o444, 0o644)
        os.chmod(directory / "f", 0o644)
        disk = SelectiveDisk()
        with disk.failing("chmod", "fchmod"):
            async with running(directory, seams=seams_with(disk)):
                assert stat.S_IMODE(os.stat(directory / "f").st_mode) == 0o644
        async with running(directory):
            assert stat.S_IMODE(os.stat(directory / "f").st_mode) == 0o444

    as_user("asyncio", scenario, directory)


@pytest.mark.slow
@needs_root
@both_backends
def test_file_of_another_owner_is_adopted_without_hard_link(directory: Path, backend: str) -> None:
    (directory / "foreign").write_bytes(b"root's")
    os.link(directory / "foreign", directory / "second name")

    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            call = bench.call()
            gfid = (await bench.brick.lookup(call, Loc(parent=ROOT_GFID, name=b"foreign"))).iatt.gfid
            assert gfid == call.asked("gfid-req")
            assert not os.path.lexists(bench.handle(gfid))
            again = await bench.brick.lookup(bench.call(), Loc(parent=ROOT_GFID, name=b"second name"))
            assert (again.iatt.gfid, again.iatt.nlink) == (gfid, 2)
            await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"second name"))
            await bench.brick.setxattr(Call(), Loc(gfid), {"trusted.mine": b"1"})
            await bench.brick.rename(
                Call(), Loc(parent=ROOT_GFID, name=b"foreign"), Loc(parent=ROOT_GFID, name=b"renamed")
            )
        async with running(directory) as bench:
            found = await bench.brick.lookup(Call(xdata={"list-xattr": 1}), Loc(parent=ROOT_GFID, name=b"renamed"))
            assert (found.iatt.gfid, found.iatt.nlink, found.xdata) == (gfid, 1, {"trusted.mine": b"1"})
            assert await bench.read(gfid) == b"root's"
            await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"renamed"))
            with fails(errno.ESTALE):
                bench.brick.stat(Call(), Loc(gfid))

    as_user(backend, scenario, directory)


@needs_root
def test_unprivileged_user_gets_conversion_hint_for_xattr_brick(directory: Path) -> None:
    async def make() -> None:
        async with running(directory, "xattr") as bench:
            await bench.file(b"f")

    async def scenario(directory: Path) -> None:
        with pytest.raises(OSError, match="hint: run as root\nhint: to convert it"):
            async with running(directory):
                pass

    anyio.run(make)
    for path in (directory / ".glusterfs").rglob("*"):
        os.chown(path, USER.pw_uid, USER.pw_gid, follow_symlinks=False)
    os.chown(directory / ".glusterfs", USER.pw_uid, USER.pw_gid)
    as_user("asyncio", scenario, directory)


@pytest.mark.slow
@both_backends
def test_fsync_works_after_brick_root_becomes_unsearchable(directory: Path, backend: str) -> None:
    """An open brick keeps working when its user changes the modes of its files."""

    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            file, subdirectory = await bench.file(b"f"), await bench.dir(b"d")
            below = await bench.dir(b"below", subdirectory)
            await bench.brick.setattr(Call(), Loc(ROOT_GFID), NewAttributes(mode=0o600))
            fd = await bench.opened(file)
            await bench.brick.writev(Call(), fd, b"data", 0)
            await bench.brick.setxattr(Call(), Loc(file), {"trusted.mine": b"1"})
            await bench.brick.fsync(Call(), fd)
            await bench.brick.fsyncdir(Call(), Fd(subdirectory))
            old, new = Loc(parent=subdirectory, name=b"below"), Loc(parent=subdirectory, name=b"moved")
            await bench.brick.rename(Call(), old, new)  # renaming a directory also syncs
            bench.brick.release(fd)
        os.chmod(directory, 0o700)
        async with running(directory) as bench:
            assert await bench.find(b"moved", subdirectory) == below
            assert (await bench.brick.getxattr(Call(), Loc(file), "trusted.mine")).values == {"trusted.mine": b"1"}

    as_user(backend, scenario, directory)


@needs_root
def test_brick_of_another_user_is_refused_naming_the_owner(directory: Path) -> None:
    async def make(directory: Path) -> None:
        async with running(directory):
            pass

    async def scenario(directory: Path) -> None:
        with pytest.raises(PermissionError, match="belongs to root"):
            await make(directory)

    os.chown(directory, 0, 0)
    directory.chmod(0o755)
    anyio.run(make, directory)
    as_user("asyncio", scenario, directory)


def test_put_syncs_a_directory_that_its_user_cannot_list(directory: Path) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            vol = Volume(bench.brick.graph)
            await vol.mkdir("/inbox", 0o300)
            await vol.put("/inbox/f", b"data")
            assert await vol.read_bytes("/inbox/f") == b"data"

    as_user("asyncio", scenario, directory)
