"""storage/posix: attributes, and which callers may read or change them."""

import errno
import os
import stat
from pathlib import Path

import pytest

from tests.support.storage.bricks import AS_ROOT, fails, in_both_modes, running
from volgraph.graph import NOW_NS, ROOT_GFID, Call, Loc, NewAttributes

pytestmark = [pytest.mark.anyio, in_both_modes]


async def test_setattr_changes_only_requested_attributes(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        brick = bench.brick
        gfid = await bench.file(b"f", b"12345")
        changed = await brick.setattr(Call(), Loc(gfid), NewAttributes(mode=0o600, mtime_ns=5_000_000_007))
        assert changed.post is not None
        assert stat.S_IMODE(changed.post.mode) == 0o600
        assert changed.post.mtime_ns == 5_000_000_007
        assert changed.pre is not None
        assert changed.post.atime_ns == changed.pre.atime_ns

        fd = await bench.opened(gfid)
        await brick.fsetattr(Call(), fd, NewAttributes(atime_ns=9, size=2))
        iatt = (await brick.fstat(Call(), fd)).iatt
        assert (iatt.atime_ns, iatt.size) == (9, 2)
        await brick.fsetattr(Call(), fd, NewAttributes(mtime_ns=NOW_NS))
        assert (await brick.fstat(Call(), fd)).iatt.mtime_ns > 5_000_000_007
        same = (await brick.fstat(Call(), fd)).iatt
        await brick.setattr(Call(), Loc(gfid), NewAttributes(uid=same.uid, gid=same.gid))
        directory = await bench.dir(b"d")
        changed = await brick.setattr(Call(), Loc(directory), NewAttributes(mode=0, atime_ns=3, mtime_ns=4))
        assert changed.post is not None
        assert (stat.S_IMODE(changed.post.mode), changed.post.atime_ns, changed.post.mtime_ns) == (0, 3, 4)
        await brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        brick.release(fd)
        with fails(errno.ESTALE):
            brick.setattr(Call(), Loc(bench.gfid()), NewAttributes(mode=0o600))


@pytest.mark.skipif(not AS_ROOT, reason="needs root, to chown files")
async def test_setattr_with_new_owner_keeps_requested_setuid_bit(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f")
        link = (await bench.symlink(b"l", b"f")).iatt.gfid
        changed = await bench.brick.setattr(Call(), Loc(gfid), NewAttributes(uid=7, gid=8, mode=0o4755))
        assert changed.post is not None
        assert (changed.post.uid, changed.post.gid, stat.S_IMODE(changed.post.mode)) == (7, 8, 0o4755)
        await bench.brick.setattr(Call(), Loc(link), NewAttributes(uid=9))
        assert (await bench.brick.stat(Call(), Loc(link))).iatt.uid == 9
        assert (await bench.brick.stat(Call(), Loc(gfid))).iatt.uid == 7


async def test_access_checks_callers_uid_and_groups(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", mode=0o640)
        st = (await bench.brick.stat(Call(), Loc(gfid))).iatt
        other_user = Call(uid=st.uid + 1, gid=st.gid + 1)
        member = Call(uid=st.uid + 1, gid=1, groups=(st.gid,))
        await bench.brick.access(Call(uid=st.uid, gid=st.gid), Loc(gfid), 6)
        await bench.brick.access(member, Loc(gfid), 4)
        with fails(errno.EACCES):
            bench.brick.access(member, Loc(gfid), 2)
        with fails(errno.EACCES):
            bench.brick.access(other_user, Loc(gfid), 4)
        with fails(errno.EACCES):
            bench.brick.access(Call(uid=0), Loc(gfid), 1)


async def test_statfs_reports_underlying_file_system(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        space = await bench.brick.statfs(Call(), Loc(ROOT_GFID))
        assert space.blocks == os.statvfs(tmp_path).f_blocks
        assert space.namemax == 255
