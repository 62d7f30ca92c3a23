"""features/trash, with the methods of `Volume` that list, restore and empty it."""

import errno
import posixpath
import random

import anyio
import pytest

import volgraph
from tests.support.cluster.unify_bench import RemoteFaultyBrick, error_of
from tests.support.mirrors import memory_mirror
from tests.support.rules import blame_mirror
from tests.support.trash import LOSSES, replace, trashed_files
from volgraph import Graph, Seams, SpecError, Translator, link, parse, testing
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, fail, host
from volgraph.graph.xdata import CHECK_ONLY_KEY, PRE_IMAGE_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, Distribute, Memory, Server, Shard, Trash, Unify
from volgraph.translators.base import Files
from volgraph.translators.common.missed_changes import expecting
from volgraph.translators.storage.memory import MemoryStore
from volgraph.trash import list_items, restore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

HOUR, DAY = 3600, 86400


def opened(child=None, **options):
    return volgraph.open(Trash("trash", [child or Memory("brick")], **options), seams=testing.simulated(0))


async def tree(vol):
    paths = [posixpath.join(parent, name) async for parent, _, names in vol.walk("/") for name in names]
    return {path: await vol.read_bytes(path) for path in paths}


def now(vol):
    return vol.graph.seams.clock.time_ns() / 1e9


# --- what is kept -----------------------------------------------------------------------------------------------------


CHILDREN = {
    "mirror": memory_mirror,
    "unify": lambda: Unify("all", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "distribute": lambda: Distribute("all", [Memory("a"), Memory("b")]),
    "shard": lambda: Shard("shard", [Memory("a")], shard_block_size=1024),
}


@pytest.mark.parametrize("child", CHILDREN)
@pytest.mark.parametrize("loss", LOSSES)
async def test_lost_version_is_restored_with_its_attributes(loss, child):
    old = bytes(range(256)) * 10
    async with opened(CHILDREN[child]()) as vol:
        await vol.makedirs("/a/b")
        await vol.write_bytes("/a/b/f", old)
        await vol.chmod("/a/b/f", 0o640)
        await vol.setxattr("/a/b/f", "user.tag", b"blue")
        await vol.utime("/a/b/f", (1000, 2000))
        await LOSSES[loss](vol, "/a/b/f")
        replaced = list((await tree(vol)).items())
        assert await trashed_files(vol) == [("/a/b/f", old)]

        await vol.restore_trash("a/b/f")

        found = await vol.stat("/a/b/f")
        assert (found.st_mode & 0o777, found.st_mtime, found.st_nlink) == (0o640, 2000, 1)
        assert await vol.getxattr("/a/b/f", "user.tag") == b"blue"
        assert await tree(vol) == {"/a/b/f": old}
        assert await trashed_files(vol) == replaced


async def test_appends_extra_links_and_excluded_files_are_not_trashed():
    async with opened(trash_eliminate_path="/cache, *.tmp, */build", trash_max_filesize=10) as vol:
        async with vol.open("/log", "wb") as file:
            await file.write(b"one")
            await file.pwrite(b"O", 0)
        async with vol.open("/log", "ab") as file:
            await file.write(b"two")
        await vol.link("/log", "/link")
        await vol.unlink("/link")
        await vol.write_bytes("/large", bytes(11))
        await vol.unlink("/large")
        for path in ("/db-journal", "/cache/a/f", "/src/x.tmp", "/src/build/f", "/my-journal/page", "/cached"):
            await vol.makedirs(posixpath.dirname(path), exist_ok=True)
            await vol.write_bytes(path, b"x")
            await vol.unlink(path)

        assert await trashed_files(vol) == [("/cached", b"x"), ("/my-journal/page", b"x")]


async def test_size_and_interval_limits_apply_to_overwrites_only():
    async with opened(max_copy_size=4) as vol:
        for contents in (b"1", b"2", b"3"):
            await write_in_place(vol, "/f", contents)
        await anyio.sleep(601)
        for contents in (b"large", b"large too"):
            await write_in_place(vol, "/f", contents)
        await anyio.sleep(601)
        await write_in_place(vol, "/f", b"large again")
        await vol.unlink("/f")

        assert [contents for _, contents in await trashed_files(vol)] == [b"1", b"2", b"3", b"large again"]


async def test_trashed_copy_keeps_holes():
    async with opened() as vol:
        async with vol.open("/f", "wb") as file:
            await file.pwrite(b"middle", 2 << 20)
            await file.truncate(5 << 20)
        old = await vol.read_bytes("/f")
        await vol.truncate("/f", 0)

        (item,) = await vol.list_trash()
        assert await vol.read_bytes(item.location) == old
        assert (await vol.stat(item.location)).st_blocks * 512 <= 256 << 10


async def test_file_with_unknown_path_is_kept_under_its_gfid():
    async with opened() as vol:
        below = Files(vol.graph.top.child)
        await below.write_bytes("/f", b"old")
        gfid = (await below.iatt("/f")).gfid
        await vol.graph.top.writev(Call(host.geteuid()), Fd(gfid), b"new", 0)

        assert await trashed_files(vol) == [(f"/.unknown/{gfid.text}", b"old")]


@pytest.mark.parametrize("child", CHILDREN)
async def test_unknown_parent_path_is_fetched_from_bricks(child):
    async with opened(CHILDREN[child]()) as vol:
        below = Files(vol.graph.top.child)
        await below.makedirs("/a/b")
        await below.write_bytes("/a/b/f", b"old")
        await vol.graph.top.unlink(Call(host.geteuid(), host.getegid()), await below.locate("/a/b/f"))

        assert await trashed_files(vol) == [("/a/b/f", b"old")]


async def test_trash_keeps_symlink_directory_and_file_of_same_path():
    async with opened() as vol:
        await vol.mkdir("/live")
        await vol.symlink("/live", "/x")
        await vol.unlink("/x")
        await vol.mkdir("/x")
        await vol.write_bytes("/x/f", b"inner")
        await vol.rmtree("/x")
        await vol.write_bytes("/x", b"outer")
        await vol.unlink("/x")

        assert [item.path for item in await vol.list_trash()] == ["/x", "/x", "/x/f", "/x"]
        assert await trashed_files(vol, "/x/f") == [("/x/f", b"inner")]
        assert await tree(vol) == {}


async def test_directory_moved_out_of_trash_receives_no_more_items():
    async with opened() as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"x")
        await vol.rmtree("/d")
        await vol.rename((await vol.list_trash("/d"))[0].location, "/d")
        await vol.unlink("/d/f")

        assert await tree(vol) == {}
        assert await trashed_files(vol) == [("/d/f", b"x")]


async def test_trash_directory_is_hidden_and_removals_inside_are_final():
    async with opened(trash_dir=".bin") as vol:
        await vol.write_bytes("/f", b"x")
        await vol.unlink("/f")
        await vol.mknod("/later")
        top, fd = vol.graph.top, Fd(ROOT_GFID, is_dir=True)
        await top.opendir(Call(), Loc(ROOT_GFID), fd)

        assert [entry.name for entry in (await top.readdir(Call(), fd, 1, 0)).entries] == [b"later"]
        await Files(top, Call()).rmtree("/.bin")  # as root, who owns the record of the clock
        assert await Files(top.child).listdir("/") == ["later"]
        await vol.unlink("/later")
        assert await trashed_files(vol) == [("/later", b"")]


def failing_brick(errors, child=None):
    """Return a brick on which each fop that is currently in `errors` fails with the errno given there."""

    def decide(moment):
        return testing.failing(errors[moment.fop]) if moment.fop in errors else testing.OK

    return testing.FaultInjector("faults", [child or Memory("brick")], decide=decide)


async def test_without_hard_links_a_replaced_file_is_copied():
    async with opened(failing_brick({"link": errno.EOPNOTSUPP})) as vol:
        await vol.write_bytes("/f", b"old")
        await replace(vol, "/f")

        assert await trashed_files(vol) == [("/f", b"old")]


@pytest.mark.parametrize("loss", LOSSES)
async def test_change_is_refused_if_trash_fails(loss):
    async with opened(failing_brick({"mkdir": errno.EIO})) as vol:
        await vol.write_bytes("/f", b"old")
        with pytest.raises(OSError, match="Input/output"):
            await LOSSES[loss](vol, "/f")

        assert await vol.read_bytes("/f") == b"old"


async def test_file_that_cannot_be_read_can_be_overwritten(caplog):
    async with opened(failing_brick({"readv": errno.EBADMSG})) as vol:
        await vol.write_bytes("/f", b"damaged")
        await write_in_place(vol, "/f", b"new")

        assert [name async for _, _, names in vol.walk("/.trashcan") for name in names] == []
        assert "/f" in caplog.text


# --- users ------------------------------------------------------------------------------------------------------------


async def test_users_see_only_their_own_items_and_gain_no_rights():
    async with opened() as vol:
        top = vol.graph.top
        root, ann, bob = Files(top, Call(), umask=0), Files(top, Call(1001, 1001)), Files(top, Call(1002, 1002))
        await root.mkdir("/shared", 0o1777)
        for name in ("gone", "stays"):
            await ann.write_bytes(f"/shared/{name}", b"secret")
        await bob.write_bytes("/shared/own", b"")
        await ann.unlink("/shared/gone")
        (item,) = await list_items(ann, "/", None)

        for attempt in (
            lambda: bob.unlink("/shared/stays"),
            lambda: bob.rename("/shared/own", "/shared/stays"),
            lambda: bob.truncate("/shared/stays", 0),
            lambda: bob.read_bytes(item.location),
            lambda: bob.listdir("/.trashcan/1001"),
        ):
            with pytest.raises(PermissionError):
                await attempt()
        assert await list_items(bob, "/", None) == []
        assert await restore(ann, "/shared", None, None, None) == [item]
        assert [(await root.iatt(f"/shared/{name}")).nlink for name in ("gone", "stays")] == [1, 1]


# --- restoring and emptying -------------------------------------------------------------------------------------------


async def test_restore_recreates_removed_tree_and_empties_trash():
    async with opened(memory_mirror()) as vol:
        await vol.makedirs("/top/d/empty")
        await vol.write_bytes(b"/top/d/\xff\n", b"odd")
        await vol.symlink("nowhere", "/top/link")
        await vol.chmod("/top/d", 0o750)
        await vol.rmtree("/top")

        assert len(await vol.restore_trash("/top")) == 5

        assert await vol.read_bytes(b"/top/d/\xff\n") == b"odd"
        assert await vol.readlink("/top/link") == "nowhere"
        assert await vol.isdir("/top/d/empty")
        assert (await vol.stat("/top/d")).st_mode & 0o777 == 0o750
        assert await vol.listdir(f"/.trashcan/{host.geteuid()}") == []
        with pytest.raises(FileNotFoundError):
            await vol.restore_trash("/top")


async def test_directory_restore_keeps_existing_files_and_accepts_destination():
    async with opened() as vol:
        await vol.makedirs("/a/d")
        for path in ("/a/d/edited", "/a/d/removed"):
            await vol.write_bytes(path, b"old")
        await vol.write_bytes("/a/d/edited", b"new")
        await vol.unlink("/a/d/removed")

        await vol.restore_trash("/a")
        await vol.restore_trash("/a/d", to="/rescue/here")

        assert await tree(vol) == {"/a/d/edited": b"new", "/a/d/removed": b"old", "/rescue/here/d/edited": b"old"}


async def test_point_in_time_restore_undoes_later_losses_idempotently():
    async with opened(copy_interval=0) as vol:
        for path in ("/edited", "/removed", "/removed-before"):
            await vol.write_bytes(path, b"1")
        await vol.write_bytes("/edited", b"2")
        await vol.unlink("/removed-before")
        await anyio.sleep(5)
        then = now(vol)
        await anyio.sleep(5)
        await vol.unlink("/removed")  # in the batch of /removed-before
        for contents in (b"3", b"4"):
            await vol.write_bytes("/edited", contents)
        await vol.write_bytes("/later", b"stays")

        for _ in range(2):
            await vol.restore_trash("/", as_of=then)
            assert await tree(vol) == {"/edited": b"2", "/removed": b"1", "/later": b"stays"}
        assert [contents for _, contents in await trashed_files(vol, "/edited")] == [b"1", b"3", b"4"]


async def test_restore_trashes_replaced_file_despite_size_limit():
    async with opened(trash_max_filesize=3) as vol:
        await vol.write_bytes("/f", b"old")
        await vol.write_bytes("/f", b"much larger")
        await vol.restore_trash("/f")

        assert await trashed_files(vol) == [("/f", b"much larger")]


async def test_item_that_cannot_be_restored_stays_and_is_reported():
    async with opened() as vol:
        await vol.mkdir("/d")
        for path in ("/d/f", "/g"):
            await vol.write_bytes(path, b"x")
            await vol.unlink(path)
        await vol.rename("/d", "/e")
        await vol.mknod("/d")
        errors = []

        assert [item.path for item in await vol.restore_trash("/", on_error=errors.append)] == ["/g"]
        assert [error.errno for error in errors] == [errno.ENOTDIR]
        assert await trashed_files(vol) == [("/d/f", b"x")]


async def test_empty_trash_selects_by_path_and_age():
    async with opened() as vol:
        for path in ("/old", "/older", "/new"):
            await anyio.sleep(DAY if path == "/new" else 0)
            await vol.write_bytes(path, b"x")
            await vol.unlink(path)

        assert [item.path for item in await vol.empty_trash("/old")] == ["/old"]
        assert [item.path for item in await vol.empty_trash(older_than=HOUR)] == ["/older"]
        assert await trashed_files(vol) == [("/new", b"x")]


# --- expiry and space -------------------------------------------------------------------------------------------------


async def test_items_expire_by_age_without_following_symlinks():
    async with opened(keep="2d") as vol:
        await vol.mkdir("/live")
        await vol.write_bytes("/live/f", b"x")
        await vol.symlink("/live", "/link")
        await vol.unlink("/link")
        await anyio.sleep(2 * DAY - HOUR)
        assert len(await vol.list_trash()) == 1

        await anyio.sleep(3 * HOUR)
        assert await vol.listdir(f"/.trashcan/{host.geteuid()}") == []
        assert await tree(vol) == {"/live/f": b"x"}


async def test_dry_run_expires_nothing():
    graph = Graph(Trash("trash", [Memory("brick")], keep=HOUR), testing.simulated(0))
    graph.options.dry_run = True
    async with graph:
        vol = volgraph.Volume(graph)
        await vol.makedirs("/.trashcan/0/2001-01-01T00.00.00.000000Z-00000000")
        await anyio.sleep(4 * HOUR)

        assert await vol.listdir("/.trashcan") == ["0"]
        assert len(await vol.listdir("/.trashcan/0")) == 1


async def test_size_limit_expires_oldest_items_after_one_hour():
    async with opened(max_size="250KB") as vol:
        for name in "abcd":
            await vol.write_bytes(name, b"x" * 100_000)
            await vol.unlink(name)
            await anyio.sleep(61)
        assert len(await vol.list_trash()) == 4

        await anyio.sleep(2 * HOUR)
        assert [item.path for item in await vol.list_trash()] == ["/c", "/d"]


async def fill(vol):
    with pytest.raises(OSError, match="No space"):
        async with vol.open("/filler", "ab") as file:
            await file.write(b"x" * (2 << 20))


async def test_restore_on_nearly_full_volume_expires_nothing():
    brick = Memory("brick", size_limit=1 << 20)
    async with opened(brick) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"x" * 900_000)
        await vol.rmtree("/d")

        await vol.restore_trash("/d")

        assert await tree(vol) == {"/d/f": b"x" * 900_000}


async def test_full_volume_purges_trash_and_unlink_frees_space():
    async with opened(Memory("brick", size_limit=1 << 20)) as vol:
        await vol.write_bytes("/old", b"x" * 500_000)
        await vol.unlink("/old")
        await fill(vol)
        assert (await vol.stat("/filler")).st_size > 900_000

        await vol.unlink("/filler")
        await vol.write_bytes("/new", b"x" * 900_000)
        await vol.write_bytes("/new", b"no space for a copy")


async def test_trash_is_purged_before_smaller_replica_fills():
    mirror = Afr("mirror", [Memory("large"), Memory("small", size_limit=8 << 20)], self_heal_daemon=False)
    async with opened(mirror) as vol:
        await vol.write_bytes("/old", b"x" * (5 << 20))
        await vol.unlink("/old")
        await vol.write_bytes("/fits", b"x" * (1 << 20))
        assert len(await vol.list_trash()) == 1

        await vol.write_bytes("/new", b"x" * (5 << 20))
        assert await vol.list_trash() == []
        assert (await vol.pending()).clean


@pytest.mark.parametrize(
    ("is_mirrored", "errors"),
    [
        (False, {"link": errno.EIO, "unlink": errno.EIO}),
        (True, {"rename": errno.EIO}),
        (True, {"link": errno.EOPNOTSUPP}),
        (True, {"link": errno.ENOSPC}),
    ],
)
async def test_removed_file_is_linked_on_a_mirror_or_else_moved_but_not_copied(is_mirrored, errors):
    injected = {}
    mirror = Afr("mirror", [Memory(name) for name in "abc"]) if is_mirrored else None
    async with opened(failing_brick(injected, mirror)) as vol:
        await vol.write_bytes("/f", b"x")
        injected.update(errors, writev=errno.EIO)
        await vol.unlink("/f")

        assert (await tree(vol), await trashed_files(vol)) == ({}, [("/f", b"x")])


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_removal_cancelled_during_its_sync_leaves_no_link_in_the_trash(is_repeated):
    class SlowSyncs(Translator):
        async def fsyncdir(self, call, fd, datasync=0):
            await anyio.sleep(2)
            return await self.child.fsyncdir(call, fd, datasync)

    async with opened(SlowSyncs("below", [Afr("mirror", [Memory(name) for name in "abc"])])) as vol:
        await vol.write_bytes("/f", b"x")
        with anyio.move_on_after(1):
            await vol.unlink("/f")
        if is_repeated:
            await vol.unlink("/f")
        await anyio.sleep(5)

        assert await trashed_files(vol) == [("/f", b"x")] * is_repeated
        assert is_repeated or (await vol.stat("/f")).st_nlink == 1


async def test_refused_rename_leaves_no_link_in_the_trash():
    class Immutable(Translator):
        async def rename(self, call, old, new):
            if new.name == b"f" and old.name == b"temporary":
                raise fail(errno.EPERM)
            return await self.child.rename(call, old, new)

    async with opened(Immutable("below", [Memory("brick")])) as vol:
        await vol.write_bytes("/f", b"x")
        with pytest.raises(PermissionError):
            await LOSSES["rename"](vol, "/f")

        assert ((await vol.stat("/f")).st_nlink, await trashed_files(vol)) == (1, [])


async def test_rm_works_if_the_trash_cannot_grow(caplog):
    async with opened(failing_brick({"mkdir": errno.ENOSPC})) as vol:
        await vol.write_bytes("/f", b"x")
        await vol.unlink("/f")

        assert await tree(vol) == {}
        assert "/f" in caplog.text


@pytest.mark.parametrize("failing", ["link rename", "mkdir"])
async def test_restore_reports_file_that_full_volume_could_not_keep(failing):
    injected = {}
    async with opened(failing_brick(injected)) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"x")
        injected.update(dict.fromkeys(failing.split(), errno.ENOSPC))
        await vol.unlink("/d/f")
        injected.clear()
        await vol.rmdir("/d")

        with pytest.raises(FileNotFoundError, match="/d/f"):
            await vol.restore_trash("/d")


# --- specs and positions ----------------------------------------------------------------------------------------------


def linked(*options):
    lines = "".join(f"option {each}\n" for each in options)
    brick = "volume a\ntype storage/memory\nend-volume\n"
    return link(parse(f"{brick}volume t\ntype features/trash\n{lines}subvolumes a\nend-volume\n"))


@pytest.mark.parametrize(
    ("options", "is_on"),
    [((), True), (("trash off",), False), (("brick-path /b",), False), (("brick-path /b", "trash on"), True)],
)
async def test_trash_defaults_to_off_in_brick_volfile(options, is_on):
    async with linked(*options) as graph:
        vol = volgraph.Volume(graph)
        await vol.write_bytes("/f", b"x")
        await vol.unlink("/f")

        assert await vol.exists("/.trashcan") == is_on
        if not is_on:
            with pytest.raises(OSError, match="no trash"):
                await vol.list_trash()


@pytest.mark.parametrize(
    "option", ["trash-dir a/b", "trash-dir ..", "keep soon", "keep 30", "max-size 200%", "trash maybe"]
)
def test_invalid_option_error_has_line_number(option):
    with pytest.raises(SpecError) as caught:
        linked(option)

    assert [problem.position.line for problem in caught.value.problems] == [6]


@pytest.mark.parametrize("loss", ["unlink", "rename"])
@pytest.mark.parametrize("is_mirrored", [False, True], ids=["moved", "copied below a mirror"])
async def test_trash_below_shared_pool_copies_only_for_a_mirror(loss, is_mirrored):
    network, brick = SimNetwork(seed=1, delay=(0.0, 0.0)), Memory("brick")
    server = Server("server", [Trash("trash", [brick])], listen_port=24007, auth={"trash": "*"})
    child = Client("far", remote_host="server", remote_port=24007, remote_subvolume="trash")
    pool = Unify(
        "pool", [blame_mirror("mirror", [child, Memory("b")]) if is_mirrored else child], namespace=Memory("names")
    )
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(pool, seams=Seams(network=network.at("client"))) as vol,
    ):
        await vol.write_bytes("/f", b"old")
        gfid = (await Files(brick).iatt("/f")).gfid
        await LOSSES[loss](vol, "/f")

        gfids = {entry.gfid for entry in brick.store.image().values() if entry.content == b"old"}
        assert len(gfids) == 1
        assert (gfid not in gfids) == is_mirrored


async def test_move_into_trash_checks_the_file_that_a_pool_expects():
    brick = RemoteFaultyBrick("far", [Memory("brick")])
    async with opened(brick) as vol:
        await vol.write_bytes("/f", b"another client's")
        call = Call(xdata={CHECK_ONLY_KEY: 1, PRE_IMAGE_KEY: expecting(vol.graph.seams.new_gfid())})
        assert await error_of(vol.graph.top.unlink(call, Loc(parent=ROOT_GFID, name=b"f"))) == errno.ESTALE
        assert (await tree(vol), await trashed_files(vol)) == ({"/f": b"another client's"}, [])


async def test_client_restores_from_trash_behind_server():
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    server = Server("server", [Trash("trash", [memory_mirror()])], listen_port=24007, auth={"trash": "*"})
    client = Client("far", remote_host="server", remote_port=24007, remote_subvolume="trash")
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(client, seams=Seams(network=network.at("client"))) as vol,
    ):
        await vol.mkdir("/d")
        for name, loss in LOSSES.items():
            await vol.write_bytes(f"/d/{name}", b"old")
            await loss(vol, f"/d/{name}")
        await vol.restore_trash("/", as_of=0)

        assert await tree(vol) == {f"/d/{name}": b"old" for name in LOSSES}


@pytest.mark.parametrize("keep", ["synced", "prefix", "subset", "torn", "sizes"])
@pytest.mark.parametrize("loss", ["rewrite", "rewrite in place", "truncate", "overwrite"])
async def test_power_loss_after_overwrite_keeps_old_version(loss, keep):
    for seed in range(4):
        brick = Memory("brick", store=MemoryStore(journal=True))
        async with opened(brick) as vol:
            await vol.mkdir("/d")
            await vol.write_bytes("/d/f", b"old")
            for path in "/d/f", "/d", "/":
                await vol.fsync(path)
            await LOSSES[loss](vol, "/d/f")
            brick.crash(keep, random.Random(seed))
            brick.restart()

            assert await trashed_files(vol) == [("/d/f", b"old")]


@pytest.mark.parametrize("loss", ["rewrite", "truncate"])
async def test_change_is_not_sent_if_an_outage_interrupts_the_sync_of_its_item(loss):
    injected = {}
    async with opened(failing_brick(injected)) as vol:
        await vol.write_bytes("/f", b"old")
        injected.update(fsyncdir=errno.ENOTCONN)

        assert await error_of(LOSSES[loss](vol, "/f")) == errno.ENOTCONN
        assert await vol.read_bytes("/f") == b"old"


@pytest.mark.parametrize("loss", ["rewrite", "truncate", "unlink"])
async def test_item_is_kept_while_another_disk_of_a_pool_is_offline(loss):
    child = CHILDREN["unify"]()
    async with opened(child) as vol:
        for path in "/first", "/f":
            await vol.write_bytes(path, b"old")
        await LOSSES[loss](vol, "/first")
        next(disk for disk in child.children if "/f" not in disk.image()).crash()
        await LOSSES[loss](vol, "/f")

        assert await trashed_files(vol, "/f") == [("/f", b"old")]


# --- the testing kit --------------------------------------------------------------------------------------------------


def trash_over(child):
    return Trash("trash", [child])


def test_trash_passes_conformance_except_two_declared_contracts():
    assert len(Trash.changed_contracts) == 2
    testing.check_conformance(trash_over)
