"""Adoption keeps permissions and mtimes, and a pool is not healthy until it has finished."""

import itertools
import os
import stat
from contextlib import suppress
from pathlib import Path

import anyio
import pytest
from hypothesis import given
from hypothesis import strategies as st

import volgraph
from tests.support.cases import nightly
from tests.support.cluster.unify_bench import Disks, FaultPlan, FaultyBrick
from tests.support.commands import command
from tests.support.status import commands, findings, status
from tests.support.trash import snapshot
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Posix, Unify
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.unify.maintenance.fsck import ConsistencyCheck
from volgraph.translators.cluster.unify.members import Members
from volgraph.translators.storage import permissions as acls
from volgraph.translators.storage.permissions import ACCESS, DEFAULT, AclEntry

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
UNFINISHED = [("adoption-unfinished", "pool")]
OLD = 10**9


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def entries(mode, *named):
    """Return an ACL with the owner, group and other bits of `mode`, and a mask if it has `named` entries."""
    base = [(acls.USER_OBJ, mode >> 6), (acls.GROUP_OBJ, mode >> 3 & 7), (acls.OTHER, mode & 7)]
    return sorted(AclEntry(*each) for each in (*base, *named, *[(acls.MASK, 7)] * bool(named)))


SHARED = acls.packed(entries(0o700, (acls.USER, 5, 77)))


def directory(path, mode=0o755, file=None, owner=None, mtime=OLD):
    os.makedirs(path, exist_ok=True)
    if file:
        Path(path, file).write_text(path)
    if owner:
        os.chown(path, owner, owner)
    os.chmod(path, mode)
    os.utime(path, (mtime, mtime))


def pool(disks="ab", namespace="n"):
    for name in (*disks, namespace):
        os.makedirs(name, exist_ok=True)
    children = [Posix(name, directory=os.path.abspath(name)) for name in disks]
    return Unify("pool", children, namespace=Posix("n", directory=os.path.abspath(namespace)))


def adopt(top):
    async def run():
        async with volgraph.open(top) as vol:
            await vol.heal()
            found = await vol.admin.check(adopt=True)
            assert not [each for each in found if each.needs_attention]
            assert (await vol.health()).verdict == "healthy"

    anyio.run(run)


def access(path):
    found, keys = os.stat(path), os.listxattr(path)
    lists = [os.getxattr(path, key) if key in keys else None for key in (ACCESS, DEFAULT)]
    return Access(found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode), *lists)


# --- permissions and times --------------------------------------------------------------------------------------------

RIGHTS = st.sampled_from([0, 1, 4, 5, 7])


@st.composite
def accesses(draw):
    named = draw(st.dictionaries(st.tuples(st.sampled_from([acls.USER, acls.GROUP]), st.integers(1, 3)), RIGHTS))
    acl = entries(0o700 | draw(RIGHTS) << 3 | draw(RIGHTS), *((tag, rights, id) for (tag, id), rights in named.items()))
    acl = acls.with_mode(acl, acls.mode_of(acl) & 0o707 | draw(RIGHTS) << 3)
    return Access(
        draw(st.integers(1, 2)), draw(st.integers(1, 2)), acls.mode_of(acl), acls.packed(acl) if named else None
    )


@given(accesses(), accesses())
def test_intersected_permissions_never_grant_more_than_either_input(one, other):
    def grants(each, uid, groups, wanted):
        acl = acls.parse(each.acl) if each.acl and each.mode & 0o070 else entries(each.mode)
        return acls.permitted(acl, uid, frozenset(groups), each.uid, each.gid, wanted)

    joined = one & other
    memberships = [each for count in range(4) for each in itertools.combinations((1, 2, 3), count)]
    for request in itertools.product((1, 2, 3, 4), memberships, (1, 2, 4, 3)):
        assert not grants(joined, *request) or (grants(one, *request) and grants(other, *request)), request


@needs_root
def test_new_and_rebuilt_namespaces_keep_permissions_and_mtimes():
    directory("a/plain/sub", 0o750, "f", owner=5, mtime=OLD + 1)
    directory("a/plain", 0o2770, "f", owner=6, mtime=OLD + 2)
    directory("a", 0o700, "f", owner=7)
    for key in (ACCESS, DEFAULT):
        os.setxattr("a", key, SHARED)
    before = {path: access(f"a/{path}") for path in ("", "f", "plain", "plain/f", "plain/sub")}
    for namespace in ("n", "rebuilt"):
        adopt(pool(namespace=namespace))
        for member in (namespace, "a"):
            assert {path: access(f"{member}/{path}") for path in before} == before
            assert [os.stat(f"{member}/{path}").st_mtime for path in ("plain/sub", "plain")] == [OLD + 1, OLD + 2]
        assert access("b") == before[""]


@pytest.mark.parametrize("mode", [0o700, 0o755, 0o1777])
def test_new_pool_inherits_mode_of_its_empty_disks(mode):
    for name in "ab":
        directory(name, mode)
    assert command("init", "--pool", "p.vol", "a", "b").returncode == 0
    assert access("p.namespace").mode == mode


@needs_root
@pytest.mark.parametrize("file", [None, "f"])
def test_member_that_init_creates_does_not_narrow_the_root(file):
    directory("a", 0o700, file, owner=5)
    os.setxattr("a", ACCESS, SHARED)
    before = access("a")
    assert command("init", "--pool", "p.vol", "a", "b").returncode == 0
    assert access("p.namespace") == access("b") == before


def test_first_open_of_empty_private_disks_makes_the_root_private():
    directory("a", 0o700)
    with volgraph.open_sync(pool()) as vol:
        assert stat.S_IMODE(vol.stat("/").st_mode) == 0o700


@pytest.mark.parametrize("disks", ["ab", "ba"])
@pytest.mark.parametrize("joins_later", [False, True])
@pytest.mark.parametrize("owner", [None, pytest.param(5, marks=needs_root)])
def test_directory_grants_only_what_every_disk_grants(disks, joins_later, owner, caplog):
    for path in ("d", ""):
        directory(f"a/{path}", 0o755, "public", owner=owner)
        directory(f"b/{path}", 0o700, "private", owner=owner and owner + 1, mtime=OLD + 9)
    if joins_later:
        adopt(pool(disks[0]))
    adopt(pool(disks))
    assert {(access(path).uid, access(path).mode) for path in ("n", "n/d", "b/d")} == {(os.geteuid(), 0o700)}
    assert (sorted(os.listdir("n/d")), os.stat("n/d").st_mtime) == (["private", "public"], OLD + 9)
    assert "0755" in caplog.text


def test_namespace_rebuild_keeps_directory_private_despite_one_public_disk():
    directory("b/d", 0o700, "f")
    adopt(pool())
    os.chmod("a/d", 0o755)
    adopt(pool(namespace="rebuilt"))
    assert access("rebuilt/d").mode == access("b/d").mode == 0o700


def test_clients_do_not_widen_a_disk_that_awaits_adoption():
    directory("a/d", file="f")
    adopt(pool("a"))
    for path in ("b/d", "b/e"):
        directory(path, 0o700, "private")
    os.setxattr("b", ACCESS, SHARED)
    with volgraph.open_sync(pool()) as vol:
        vol.stat("/")
        vol.mkdir("/e")
        vol.heal()
    assert (access("b").acl, access("b/d").mode, access("b/e").mode) == (SHARED, 0o700, 0o700)


@pytest.mark.parametrize("disks", ["ab", "ba"])
@pytest.mark.parametrize("joins_later", [False, True])
def test_adoption_keeps_both_files_with_the_same_name(disks, joins_later):
    for name, text in (("a", "one\n"), ("b", "one\ntwo\n")):
        directory(name)
        Path(name, "keys").write_text(text)
    os.utime("b/keys", (OLD, OLD))
    if joins_later:
        adopt(pool(disks[0]))
    adopt(pool(disks))
    with volgraph.open_sync(pool(disks)) as vol:
        assert sorted(vol.read_text(name) for name in vol.listdir("/")) == ["one\n", "one\ntwo\n"]


@pytest.mark.parametrize("disks", ["abc", "acb", "bac", "cba"])
@pytest.mark.parametrize("joins_later", [False, True])
def test_directory_keeps_its_name_against_symlinks(disks, joins_later):
    directory("b/media", file="film")
    for name in "ac":
        os.mkdir(name)
        os.symlink("../b/media", f"{name}/media")
    if joins_later:
        adopt(pool(disks[0]))
    adopt(pool(disks))
    with volgraph.open_sync(pool(disks)) as vol:
        assert sorted(vol.listdir("/")) == ["media", "media.from-a", "media.from-c"]
        assert vol.read_text("media/film") == "b/media"
        assert {vol.readlink(f"media.from-{name}") for name in "ac"} == {"../b/media"}


@pytest.mark.parametrize("disks", ["ab", "ba"])
def test_orphaned_directory_keeps_its_name_against_an_orphaned_symlink(disks):
    directory("a", file="f")
    adopt(pool(disks))
    directory("b/media", file="film")
    os.symlink("../b/media", "a/media")
    adopt(pool(disks))
    with volgraph.open_sync(pool(disks)) as vol:
        assert (vol.read_text("media/film"), vol.readlink("media.from-a")) == ("b/media", "../b/media")


@pytest.mark.parametrize("disks", ["ab", "ba"])
def test_rebuild_keeps_a_symlink_against_the_directory_of_an_outdated_disk(disks):
    directory("b/current", file="f")
    adopt(pool(disks))
    top = pool(disks)
    os.rename("b", "offline")
    with volgraph.open_sync(top) as vol:
        vol.rmtree("current")
        vol.symlink("v2", "current")
    os.rename("offline", "b")
    adopt(pool(disks, namespace="rebuilt"))
    with volgraph.open_sync(pool(disks, namespace="rebuilt")) as vol:
        assert (vol.readlink("current"), vol.read_text("current.from-b/f")) == ("v2", "b/current")


def test_orphaned_directory_does_not_displace_a_symlink_of_the_pool():
    directory("a/v2", file="f")
    os.symlink("v2", "a/current")
    adopt(pool())
    directory("b/current", file="f")
    adopt(pool())
    with volgraph.open_sync(pool()) as vol:
        assert (vol.read_text("current/f"), vol.read_text("current.from-b/f")) == ("a/v2", "b/current")


# --- unfinished adoptions ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reloads", [False, True])
def test_added_disk_with_files_is_degraded_until_adopted(reloads):
    directory("a/d", file="f")
    directory("c/d", file="g")
    assert command("init", "--pool", "p.vol", "a", "b").returncode == 0
    spec, brick = Path("p.vol"), "volume c\n type storage/posix\n option directory c\nend-volume\n"
    with volgraph.open_sync(spec, reloadable=True) as vol:
        spec.write_text(brick + spec.read_text().replace("subvolumes a b", "subvolumes a b c"))
        if reloads:
            vol.reconfigure()
            assert findings(vol.health()) == UNFINISHED
    assert findings(status("p.vol")) == UNFINISHED
    assert command("heal", "p.vol").returncode == 1
    assert findings(health := status("p.vol")) == UNFINISHED
    assert command(*commands(health)[-1].split()[1:]).returncode == 0
    assert status("p.vol").verdict == "healthy"


@pytest.mark.anyio
async def test_adoption_of_one_path_leaves_the_rest_unfinished():
    for path in ("a/d", "a/e"):
        directory(path, file="f")
    async with volgraph.open(pool()) as vol:
        await vol.admin.check("/d", adopt=True)
        assert findings(await vol.health()) == UNFINISHED


@pytest.mark.nightly
@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_interrupted_adoption_is_reported_and_resumes_with_same_permissions():
    def opened(disks, plan):
        stores = zip("nab", (disks.namespace, *disks.children), strict=True)
        namespace, *children = [
            FaultyBrick(name, [Memory(f"{name}-disk", store=store)], plan=plan) for name, store in stores
        ]
        return volgraph.open(Unify("pool", children, namespace=namespace))

    for fop in itertools.count():
        disks, plan = Disks.blank(2), FaultPlan(fop, "die", armed=False)
        async with volgraph.open(Memory("m", store=disks.children[1])) as vol:
            await vol.mkdir("/d")
            await write_in_place(vol, "/d/f", b"x")
            for path in ("/", "/d", "/d/f"):
                await vol.setxattr(path, ACCESS, SHARED)
            before = await snapshot(vol)
        async with opened(disks, plan) as vol:
            plan.armed = True
            with suppress(OSError):
                await vol.admin.check(adopt=True)
            plan.armed = False
        async with opened(disks, FaultPlan()) as vol:
            if (await vol.health()).verdict != "healthy":
                await vol.heal()
                await vol.admin.check(adopt=True)
            assert (await snapshot(vol), (await vol.health()).verdict) == (before, "healthy"), plan.seen[-3:]
        if not plan.dead:
            break


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("how", [{"change": False}, {}, {"adopt": True}])
async def test_pool_check_finds_nothing_during_concurrent_changes(how):
    async def churn(top):
        for _ in range(25):
            await vol.makedirs(f"{top}/d")
            await vol.write_bytes(f"{top}/d/new", b"x")
            await vol.utime(f"{top}/d/new", (OLD, OLD))
            await vol.rename(f"{top}/d/new", f"{top}/f")
            await vol.rename(f"{top}/d", f"{top}/e")
            await vol.rmdir(f"{top}/e")
        running.remove(top)

    found, running = [], [f"/{number}" for number in range(4)]
    async with volgraph.open(Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("n"))) as vol:
        await vol.mkdir("/first")
        async with anyio.create_task_group() as tasks:
            for top in running:
                tasks.start_soon(churn, top)
            while running:
                found += await vol.admin.check(**how)
        assert (found, (await vol.health()).verdict) == ([], "healthy")


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_clients_and_checks_work_while_the_backlog_is_replayed():
    top = Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("n"), scheduler="rr")
    async with volgraph.open(top) as vol:
        for number in range(40):
            await vol.write_text(f"/{number}", str(number))
        top.children[1].crash()
        await vol.mkdir("/d")
        for number in range(40):
            await vol.rename(f"/{number}", f"/d/{number}")
        top.children[1].restart()

        async def use(number):
            assert await vol.read_text(f"/d/{number}") == str(number)
            await write_in_place(vol, f"/{number}", b"new")
            await vol.write_text(f"/d/new{number}", "new")
            await (vol.unlink(f"/d/{number}") if number % 3 else vol.rename(f"/d/{number}", f"/kept{number}"))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(vol.admin.check)
            for number in range(40):
                tasks.start_soon(use, number)
        assert await vol.admin.check() == []
        assert [await vol.read_text(f"/kept{number}") for number in range(0, 40, 3)] == [*map(str, range(0, 40, 3))]


@pytest.mark.anyio
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(
    ("target", "adopts"), [("/moved", True), nightly("/new/moved", True), nightly("/d/moved", False)]
)
async def test_adoption_covers_directory_renamed_at_any_step(target, is_remote, adopts, monkeypatch, tmp_path):
    async def step(check):
        if next(steps) == when:
            with monkeypatch.context() as patch:
                if is_remote:  # the checking process does not see the rename
                    patch.setattr(check.members, "move_logs", {})
                await vol.mkdir("/new")
                await vol.rename("/d/e", target)

    monkeypatch.setattr(ConsistencyCheck, "_step", step)
    monkeypatch.setattr(Members, "is_exclusive", not is_remote)
    for when in itertools.count():
        directory(f"{tmp_path}/{when}/b/d/e/sub", file="f")
        monkeypatch.chdir(tmp_path / str(when))
        steps = itertools.count()
        async with volgraph.open(pool("a")) as vol:
            await vol.makedirs("/d/e/sub")
        async with volgraph.open(pool()) as vol:
            await vol.admin.check(adopt=adopts)
            if next(steps) <= when:
                break
            assert os.path.exists(f"n{target}/sub/f") == adopts, when
            assert findings(await vol.health()) == ([] if adopts else UNFINISHED), when
