"""Owners, root modes and security labels that belong to a brick's host are neither compared nor copied."""

import os
import stat
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.unprivileged import IN_MEMORY
from volgraph.graph.xattr_names import HOST_XATTRS
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.afr.strict.holds import DIRTY_KEY
from volgraph.translators.storage.posix.direct_copy import PosixCopySession
from volgraph.translators.storage.posix.disk import open as opening

pytestmark = [pytest.mark.anyio, pytest.mark.skipif(not AS_ROOT, reason="NOT RUN: other users' files (needs root)")]

ALICE, SERVER = 1234, 4100


def recommended(*bricks):
    return Afr.recommended("mirror", bricks)


def default(*bricks):
    return blame_mirror("mirror", bricks)


def nested(a, b, c):
    return blame_mirror("mirror", [a, blame_mirror("inner", [b, c])])


on_both_protocols = pytest.mark.parametrize("stack", [recommended, default])


@pytest.fixture(autouse=True)
def ownerless(monkeypatch):
    """Create the bricks a, b and c. Those that are added to this set cannot keep owners.

    Such a brick stands for one in another process, so nothing is copied to or from it directly.
    """
    names, assemble, session = set(), opening._assemble_brick, Posix.copy_session
    monkeypatch.setattr(Posix, "copy_session", lambda *args: None if names else session(*args))

    def restricted(*args, **kwargs):
        brick = assemble(*args, **kwargs)
        if Path(f"/proc/self/fd/{brick.root_fd}").resolve().name in names:
            brick.privileged = brick.sets_owners = False
        return brick

    monkeypatch.setattr(opening, "_assemble_brick", restricted)
    with TemporaryDirectory(dir=IN_MEMORY) as directory:
        monkeypatch.chdir(directory)
        for name in "abc":
            os.mkdir(name, 0o755)
        yield names


@asynccontextmanager
async def opened(stack, offline=""):
    for name in offline:
        os.rename(name, f"{name}.offline")
    async with volgraph.open(stack(*(Posix(name, directory=os.path.abspath(name)) for name in "abc"))) as vol:
        yield vol
    for name in offline:
        os.rename(f"{name}.offline", name)


async def create(stack, path="/f", offline=""):
    async with opened(stack, offline) as vol:
        await write_in_place(vol, path, b"first")
        await vol.chmod(path, 0o644)
        await vol.heal()


async def heal_and_scrub(stack):
    async with opened(stack) as vol:
        for full in (False, True):
            report = await vol.heal(full=full)
            assert report.clean, str(report)
        assert (await vol.pending()).clean


def set_access(path, owner, mode):
    os.chown(path, owner, owner)
    os.chmod(path, mode)


def access(path):
    st = os.stat(path)
    assert st.st_uid == st.st_gid
    return st.st_uid, stat.S_IMODE(st.st_mode)


# --- owners -----------------------------------------------------------------------------------------------------------


@on_both_protocols
@pytest.mark.parametrize("owner", [0, ALICE])
async def test_existing_sink_keeps_its_owner_and_gains_no_set_id_bit(stack, owner, ownerless):
    ownerless.update("ab")
    await create(stack)
    for name, uid in zip("abc", (SERVER, SERVER + 1, owner), strict=True):
        set_access(f"{name}/f", uid, 0o644)
    async with opened(stack, offline="c") as vol:
        await write_in_place(vol, "/f", b"second")
        await vol.chmod("/f", 0o6750)
        await vol.utime("/f", (5, 6))
    await heal_and_scrub(stack)
    assert (access("c/f"), os.stat("c/f").st_mtime, Path("c/f").read_text()) == ((owner, 0o750), 6, "second")


@on_both_protocols
async def test_group_that_the_servers_share_is_healed_with_the_mode(stack, ownerless, monkeypatch):
    """Otherwise the previous group would get the new group's access."""
    monkeypatch.setattr(os, "getgroups", lambda: [ALICE])
    ownerless.update("abc")
    await create(stack)
    for number, name in enumerate("abc"):
        set_access(f"{name}/f", SERVER + number, 0o600)
    async with opened(stack, offline="c") as vol:
        await vol.chown("/f", -1, ALICE)
        await vol.chmod("/f", 0o660)
    await heal_and_scrub(stack)
    st = os.stat("c/f")
    assert (st.st_uid, st.st_gid, stat.S_IMODE(st.st_mode)) == (SERVER + 2, ALICE, 0o660)


@on_both_protocols
@pytest.mark.parametrize("owner", [0, SERVER])
async def test_new_copy_of_unknown_ownership_gets_the_shown_owner_without_set_id_bits(stack, owner, ownerless):
    ownerless.update("ab")
    await create(stack)
    await create(stack, "/new", offline="c")
    for name in "ab":
        set_access(f"{name}/new", owner, 0o6755)
    await heal_and_scrub(stack)
    assert access("c/new") == (owner, 0o755)


@on_both_protocols
@pytest.mark.parametrize("mode", [0o644, 0o6755])
async def test_source_that_knows_the_owner_is_preferred(stack, mode, ownerless):
    ownerless.add("a")
    await create(stack)
    await create(stack, "/new", offline="c")
    set_access("a/new", SERVER, mode)
    set_access("b/new", ALICE, mode)
    await heal_and_scrub(stack)
    assert access("c/new") == (ALICE, mode)


@pytest.mark.parametrize(("stack", "offline"), [(recommended, "b"), (default, "b"), (nested, "bc")])
async def test_only_the_sink_that_cannot_keep_the_owner_goes_without_it(stack, offline, ownerless):
    ownerless.add("b")
    await create(stack)
    async with opened(stack, offline) as vol:
        await vol.write_text("/new", "text")
        await vol.chown("/new", ALICE, ALICE)
        await vol.chmod("/new", 0o6755)
    await heal_and_scrub(stack)
    assert (access("b/new"), access("c/new")) == ((0, 0o755), (ALICE, 0o6755))


@on_both_protocols
@pytest.mark.parametrize("restricted", ["ab", "abc"])
async def test_missed_removal_of_set_id_bits_is_healed(stack, restricted, ownerless):
    ownerless.update(restricted)
    await create(stack)
    for offline, mode in (("", 0o6755), ("c", 0o755)):
        async with opened(stack, offline) as vol:
            await vol.chmod("/f", mode)
    await heal_and_scrub(stack)
    assert access("c/f") == (0, 0o755)


@on_both_protocols
async def test_bricks_of_one_user_share_the_group_and_set_id_bits(stack, ownerless, monkeypatch):
    monkeypatch.setattr(os, "getgroups", lambda: [ALICE])
    ownerless.update("abc")
    await create(stack)
    async with opened(stack, offline="c") as vol:
        await vol.chown("/f", -1, ALICE)
        await vol.chmod("/f", 0o6644)
    await heal_and_scrub(stack)
    assert (os.stat("c/f").st_gid, stat.S_IMODE(os.stat("c/f").st_mode)) == (ALICE, 0o6644)


@on_both_protocols
@pytest.mark.parametrize("restricted", "ac")
async def test_unknown_owner_neither_hides_nor_decides_a_conflict(stack, restricted, ownerless):
    ownerless.add(restricted)
    async with opened(stack) as vol:
        await vol.mkdir("/d")
        await vol.heal()
        os.chown("b/d", ALICE, ALICE)
        assert not (await vol.heal(full=True)).clean
    assert [access(f"{name}/d")[0] for name in "abc"] == [0, ALICE, 0]


async def test_strict_stat_needs_no_recovery_if_only_host_attributes_differ(ownerless):
    ownerless.update("abc")
    await create(recommended)
    dirty = bytes([0, 0, 0, 1]) + bytes(8)
    for number, name in enumerate("abc"):
        os.chown(f"{name}/f", SERVER + number, -1)
        os.setxattr(f"{name}/f", "security.selinux", label_of(name))
        os.setxattr(f"{name}/f", DIRTY_KEY, dirty)
    async with opened(recommended) as vol:
        assert (await vol.stat("/f")).st_size == len("first")
        await vol.listxattr("/f")
        assert os.getxattr("a/f", DIRTY_KEY) == dirty


# --- roots of other users ---------------------------------------------------------------------------------------------


@on_both_protocols
@pytest.mark.parametrize("foreign", ["c", "ab"])
async def test_mode_of_another_users_root_is_neither_copied_nor_overwritten(stack, foreign, ownerless):
    ownerless.update("abc")
    for name in foreign:
        set_access(name, ALICE, 0o2777)
    before = [access(name) for name in "abc"]
    await create(stack)
    async with opened(stack, offline="c") as vol:
        await vol.mkdir("/d")
        await vol.utime("/", (5, 6))
    await heal_and_scrub(stack)
    assert os.path.isdir("c/d")
    assert [access(name) for name in "abc"] == before


async def test_private_files_wait_until_another_users_root_is_private(ownerless):
    ownerless.update("abc")
    set_access("c", ALICE, 0o777)
    for name in "ab":
        os.chmod(name, 0o700)
    await create(default)
    Path("a/secret").write_text("text")
    async with opened(default) as vol:
        assert not (await vol.heal(full=True)).clean
    assert not os.path.exists("c/secret")
    os.chmod("c", 0o770)
    await heal_and_scrub(default)
    assert os.path.exists("c/secret")


# --- labels -----------------------------------------------------------------------------------------------------------


def label_of(brick):
    return f"system_u:object_r:{brick}_t:s0\0".encode()


def labels(path):
    return {key: os.getxattr(path, key) for key in HOST_XATTRS.intersection(os.listxattr(path))}


def relabel(brick):
    for path in (brick, *Path(brick).glob("[!.]*")):
        os.setxattr(path, "security.selinux", label_of(brick))


@on_both_protocols
async def test_heals_and_scrubs_leave_labels_on_their_brick(stack):
    await create(stack)
    for path in ("/f", "/new"):
        await create(stack, path, offline="c")
    for name in "abc":
        relabel(name)
    await heal_and_scrub(stack)
    for name in "abc":
        assert labels(name) == labels(f"{name}/f") == {"security.selinux": label_of(name)}
    assert labels("c/new") == {}


async def test_labelled_files_are_copied_directly(monkeypatch):
    await create(default)
    async with opened(default, offline="c") as vol:
        for number in range(20):
            await vol.write_text(f"/{number}", "text")
    for name in "ab":
        relabel(name)
    published, publish = [], PosixCopySession.publish
    monkeypatch.setattr(PosixCopySession, "publish", lambda *args: published.append(publish(*args)))
    await heal_and_scrub(default)
    assert (len(published), labels("c/0")) == (20, {})


async def test_drain_leaves_labels_behind():
    async with opened(lambda a, b, c: Unify("pool", [a, b], namespace=c)) as vol:
        await vol.write_text("/f", "text")
        source, target = "ab" if os.path.exists("a/f") else "ba"
        relabel(source)
        await vol.admin.drain(source)
    assert labels(f"{target}/f") == {}
