"""features/trash: complete restores, permissions, other users' items, truncations and early expiry."""

import errno
import json
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.trash import ACCESS, DEFAULT, LOSSES, acl, snapshot, trashed_files
from volgraph import testing
from volgraph.graph import Call, Fd
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Trash, Unify
from volgraph.translators.base import Files
from volgraph.translators.features.trash import RECORD_KEY, REMOVED_DIRECTORY_KEY

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ANN, BOB, MIB = 61001, 61002, 1 << 20


def as_user(vol, uid, *groups):
    user = volgraph.Volume(vol.graph, 0o022)
    user._caller.call.uid, user._caller.call.gid, user._caller.call.groups = uid, uid, groups
    return user


@asynccontextmanager
async def opened(child=None, **options):
    """Open a volume as root, with a directory `/p` that everyone can write to."""
    async with volgraph.open(Trash("trash", [child or Memory("brick")], **options), seams=testing.simulated(0)) as vol:
        root = as_user(vol, 0)
        await root.mkdir("/p")
        await root.chmod("/p", 0o777)
        yield root


async def access_of(vol, path):
    found = await vol.stat(path)
    return found.st_uid, found.st_mode & 0o7777


async def new_batch(vol):
    """Return the path of a batch of the caller that has only the directory `p`."""
    await vol.mknod("/p/seed")
    await vol.unlink("/p/seed")
    [item] = await vol.list_trash("/p/seed")
    await vol.unlink(item.location)
    return item.location.removesuffix(item.path)


async def errors_of(vol, path, **options):
    errors = []
    await vol.restore_trash(path, on_error=errors.append, **options)
    return [error.errno for error in errors]


# --- complete trees ---------------------------------------------------------------------------------------------------


async def test_temporary_names_are_kept_unless_their_creator_cleans_them_up():
    async with opened() as vol:
        for name in ("index.lock", "uv.lock", "db-wal", "tmp_obj"):
            await vol.write_bytes(f"/p/{name}", b"x")
        await vol.link("/p/tmp_obj", "/object")
        await vol.unlink("/p/tmp_obj")
        await vol.unlink("/p/index.lock")
        await as_user(vol, 0).unlink("/p/uv.lock")
        await vol.rmtree("/p")

        assert [item.path for item in await vol.restore_trash("/p")] == ["/p", "/p/db-wal", "/p/uv.lock"]


async def test_restore_skips_scratch_file_removed_by_another_process():
    async with opened() as vol:
        git = as_user(vol, 0)
        await git.write_bytes("/p/MERGE_HEAD", b"x")
        await git.unlink("/p/MERGE_HEAD")
        await vol.rmtree("/p")

        assert [item.path for item in (await vol.restore_trash("/p")).left_out] == ["/p/MERGE_HEAD"]


async def test_slow_removal_is_restored_without_earlier_removals():
    async with opened() as vol:
        for name in ("MERGE_HEAD", *"abcdef"):
            await vol.mknod(f"/p/{name}")
            await vol.unlink(f"/p/{name}")
            await anyio.sleep(130 if name == "MERGE_HEAD" else 50)
        await vol.rmdir("/p")

        assert [item.path for item in (await vol.restore_trash("/p")).left_out] == ["/p/MERGE_HEAD"]
        assert sorted(await vol.listdir("/p")) == list("abcdef")
        assert [item.path for item in await vol.restore_trash("/p")] == ["/p/MERGE_HEAD"]


async def test_successive_directories_of_one_name_are_not_mixed():
    async with opened() as vol:
        for name, mode in ("secret", 0o700), ("public", 0o755):
            await vol.mkdir("/d", mode)
            await vol.mknod(f"/d/{name}")
            await vol.rmtree("/d")

        assert [item.path for item in await vol.restore_trash("/d", to="/p")] == ["/d", "/d/public"]
        await vol.restore_trash("/d/secret")
        assert [await access_of(vol, path) for path in ("/p/d", "/d")] == [(0, 0o755), (0, 0o700)]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_outdated_journal_is_not_restored_beside_its_database(is_removed):
    async with opened() as vol:
        await vol.write_bytes("/p/db-wal", b"old pages")
        await as_user(vol, 0).unlink("/p/db-wal")
        await anyio.sleep(1)
        await vol.write_bytes("/p/db", b"new pages")
        if is_removed:
            await vol.rmtree("/p")

        assert [item.path for item in (await vol.restore_trash("/p")).left_out] == ["/p/db-wal"]
        assert await vol.listdir("/p") == ["db"]


async def test_trashed_link_is_restored_after_other_link_is_renamed():
    async with opened() as vol:
        await vol.write_bytes("/download", b"film")
        await vol.link("/download", "/p/film")
        await vol.rmtree("/p")
        await vol.rename("/download", "/moved")
        assert (await vol.stat("/moved")).st_nlink == 1

        await vol.restore_trash("/p")
        assert await vol.stat("/p/film") == await vol.stat("/moved")


async def test_file_restored_through_link_outlives_its_older_trash_item():
    async with opened(keep="3h") as vol:
        await vol.write_bytes("/download", b"film")
        await vol.link("/download", "/p/film")
        await as_user(vol, 0).unlink("/p/film")
        await vol.unlink("/download")
        await vol.restore_trash("/p/film")
        await anyio.sleep(2.5 * 3600)
        await vol.unlink("/p/film")
        await anyio.sleep(2.5 * 3600)

        assert await trashed_files(vol) == [("/p/film", b"film")]


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("loss", sorted(LOSSES.keys() - {"unlink"}))
async def test_overwritten_version_is_not_part_of_a_removed_tree(loss, is_linked):
    async with opened() as vol:
        await vol.write_bytes("/p/a", b"old")
        if is_linked:
            await vol.link("/p/a", "/link")
        await LOSSES[loss](vol, "/p/a")
        await vol.rename("/p/a", "/p/b")
        before = await snapshot(vol)
        await vol.rmtree("/p")
        await vol.restore_trash("/p")

        assert await snapshot(vol) == before


async def test_recreated_file_is_reported_and_does_not_supersede_removed_one():
    async with opened() as vol:
        for name in ("db", "db-wal", "other"):
            await vol.write_bytes(f"/p/{name}", b"real")
        await vol.rmtree("/p")
        await anyio.sleep(1)
        await vol.mkdir("/p")
        await vol.mknod("/p/db")

        assert await errors_of(vol, "/p") == [errno.EEXIST]
        assert sorted(await vol.listdir("/p")) == ["db", "other"]
        await vol.unlink("/p/db")
        assert [item.size for item in (await vol.restore_trash("/p")).left_out] == [0]
        assert await vol.read_bytes("/p/db") == await vol.read_bytes("/p/db-wal") == b"real"


async def test_file_above_max_filesize_is_logged_and_reported(caplog):
    async with opened(trash_max_filesize=4) as vol:
        for name, contents in ("big", b"old"), ("big", b"large"), ("small", b"x"), ("linked", b"large"):
            await vol.write_bytes(f"/p/{name}", contents)
        await vol.link("/p/linked", "/link")
        await vol.rmtree("/p")

        assert "/p/big" in caplog.text
        assert await errors_of(vol, "/p") == [errno.ENOENT]
        assert sorted(await vol.listdir("/p")) == ["linked", "small"]


# --- permissions ------------------------------------------------------------------------------------------------------


async def test_unknown_parent_and_new_destination_are_private():
    async with opened() as vol:
        await vol.mkdir("/p/d", 0o700)
        for path in ("/p/d/f", "/p/d/g"):
            await vol.write_bytes(path, b"secret")
            await vol.unlink(path)
        await vol.rename("/p/d", "/renamed")
        await vol.setxattr("/p", DEFAULT, acl(BOB))

        assert (await vol.restore_trash("/p/d/f")).inexact == ["/p/d"]
        await vol.restore_trash("/p/d/g", to="/rescued")
        assert await access_of(vol, "/p/d") == await access_of(vol, "/rescued") == (0, 0o700)
        assert {ACCESS, DEFAULT}.isdisjoint(await vol.listxattr("/p/d"))


@pytest.mark.parametrize("path", ["/", "/p/d", "/p/d/f"])
@pytest.mark.parametrize("difference", ["mode", "owner", "group", "acl"])
async def test_nothing_is_restored_into_directory_recreated_with_wider_access(difference, path):
    async with opened() as vol:
        await vol.mkdir("/p/d", 0o750)
        await vol.write_bytes("/p/d/f", b"secret")
        await vol.rmtree("/p/d")
        await vol.mkdir("/p/d")
        if difference == "acl":
            await vol.setxattr("/p/d", ACCESS, acl(BOB))
        await vol.chmod("/p/d", 0o755 if difference == "mode" else 0o750)
        await vol.chown("/p/d", BOB if difference == "owner" else 0, BOB if difference == "group" else 0)

        assert await errors_of(vol, path) == [errno.EACCES]
        assert await vol.listdir("/p/d") == []
        await vol.chown("/p/d", 0, 0)
        await vol.chmod("/p/d", 0o700)
        assert [item.path for item in await vol.restore_trash(path)] == ["/p/d/f"]


async def test_copy_does_not_inherit_an_acl():
    async with opened() as vol:
        await vol.write_bytes("/p/f", b"secret")
        await vol.setxattr("/", DEFAULT, acl(BOB))
        before = await snapshot(vol)
        await vol.truncate("/p/f", 0)
        await vol.restore_trash("/p/f")

        assert await snapshot(vol) == before


async def test_directory_is_private_if_its_group_cannot_be_restored():
    async with opened() as vol:
        await vol.mkdir("/p/d", 0o750)
        ann = as_user(vol, ANN)
        await ann.rmdir("/p/d")

        assert (await ann.restore_trash("/p/d")).inexact == ["/p/d"]
        assert await access_of(vol, "/p/d") == (ANN, 0o700)


async def test_acl_is_kept_if_other_xattrs_are_too_large(caplog):
    async with opened() as vol:
        await vol.setxattr("/p", ACCESS, acl(BOB))
        await vol.setxattr("/p", "user.large", bytes(3000))
        await vol.rmdir("/p")
        [item] = await vol.list_trash()
        assert await vol.getxattr(item.location, REMOVED_DIRECTORY_KEY) == b"700 0 0"  # layout 1 has no ACLs

        await vol.restore_trash("/p")
        assert await vol.getxattr("/p", ACCESS) == acl(BOB)
        assert "/p" in caplog.text


@pytest.mark.parametrize(
    "record", [None, b"", b"[]", b"[" * 2000, b'{"version":3}', b'{"version":2,"xattrs":1}'], ids=range(6)
)
async def test_layout_1_record_applies_without_a_valid_newer_one(record):
    async with opened() as vol:
        batch = await new_batch(vol)
        for mode in ("755", "770"):
            await vol.mkdir(f"{batch}/{mode}")
            await vol.setxattr(f"{batch}/{mode}", REMOVED_DIRECTORY_KEY, f"{mode} {ANN} {ANN}".encode())
            if record is not None:
                await vol.setxattr(f"{batch}/{mode}", RECORD_KEY, record)

        assert (await vol.restore_trash("/")).inexact == ["/770"]
        assert [await access_of(vol, path) for path in ("/755", "/770")] == [(ANN, 0o755), (ANN, 0o700)]


# --- other users' items -----------------------------------------------------------------------------------------------


async def test_root_lists_and_restores_all_users_but_empties_only_its_own():
    async with opened() as vol:
        ann, bob = as_user(vol, ANN), as_user(vol, BOB)
        await bob.mkdir("/p/d")
        await bob.setxattr("/p/d", ACCESS, acl(ANN))
        for name in "ab":
            await bob.write_bytes(f"/p/d/{name}", b"x")
        await bob.link("/p/d/a", "/p/other")
        before = await snapshot(vol)
        await as_user(vol, BOB).unlink("/p/d/b")
        await anyio.sleep(1)
        await ann.rmtree("/p/d")

        assert await vol.empty_trash() == []
        assert [item.removed_by for item in await vol.list_trash(links=True)] == [BOB, ANN, ANN]
        assert await vol.list_trash(user=BOB) == await bob.list_trash()
        with pytest.raises(PermissionError):
            await ann.list_trash(user=BOB)
        await vol.restore_trash("/p/d")
        assert await snapshot(vol) == before


@pytest.mark.parametrize("to", [None, "/"])
@pytest.mark.parametrize(
    "path", ["/etc/new", "/etc/passwd", "/etc/d/new", "/closed/open/new", "/p/symlink/new", "/new"]
)
async def test_root_restores_nothing_where_the_user_cannot_write(path, to):
    async with opened() as vol:
        ann = as_user(vol, ANN)
        await vol.mkdir("/etc")
        await vol.write_bytes("/etc/passwd", b"root")
        await vol.makedirs("/closed/open", 0o700)
        await vol.chmod("/closed/open", 0o777)
        await ann.symlink("/etc", "/p/symlink")
        location = await new_batch(ann) + path
        await ann.makedirs(location.rpartition("/")[0], exist_ok=True)
        await ann.write_bytes(location, b"ann")
        before = await snapshot(vol)

        assert await errors_of(vol, "/", as_of=0, to=to) == [errno.ENOTDIR if "symlink" in path else errno.EACCES]
        assert await snapshot(vol) == before
        await vol.restore_trash("/", to="/rescued")
        assert await vol.read_bytes(f"/rescued{path}") == b"ann"
        assert not await ann.access("/rescued", 1)


async def edit_record(user, path, **fields):
    item = (await user.list_trash(path, links=True))[0]
    record = json.loads(await user.getxattr(item.location, RECORD_KEY))
    await user.setxattr(item.location, RECORD_KEY, json.dumps(record | fields).encode())


async def test_edited_records_grant_no_owner_group_or_link():
    async with opened() as vol:
        ann = as_user(vol, ANN)
        await vol.mkdir("/closed", 0o700)
        await vol.write_bytes("/closed/secret", b"secret")
        await ann.mkdir("/p/d")
        await ann.mknod("/p/own")
        await ann.link("/p/own", "/p/d/link")
        await ann.rmtree("/p/d")
        await edit_record(ann, "/p/d", uid=0, gid=0, mode=0o42777)
        await edit_record(ann, "/p/d/link", gfid=(await Files(vol.graph.top, Call()).iatt("/closed/secret")).gfid.text)

        assert await errors_of(vol, "/p/d") == [errno.EINVAL]
        assert await access_of(vol, "/p/d") == (ANN, 0o700)
        assert await vol.listdir("/p/d") == []


async def test_moved_trash_record_does_not_restore_ownership():
    async with opened() as vol:
        ann = as_user(vol, ANN)
        await vol.mkdir("/p/d")
        await ann.rmdir("/p/d")
        [item] = await ann.list_trash()
        await ann.rename(item.location, item.location + "2")
        await vol.restore_trash("/p")

        assert await access_of(vol, "/p/d2") == (ANN, 0o700)


async def test_users_record_does_not_expose_the_items_of_others():
    async with opened() as vol:
        ann = as_user(vol, ANN)
        await vol.mkdir("/p/d", 0o700)
        await vol.write_bytes("/p/d/secret", b"secret")
        await vol.rmtree("/p/d")
        await anyio.sleep(1)
        await ann.mkdir("/p/d")
        await ann.rmdir("/p/d")
        await vol.restore_trash("/p")

        assert await vol.exists("/p/d/secret")
        assert await access_of(vol, "/p/d") == (0, 0o700)


# --- truncation -------------------------------------------------------------------------------------------------------


async def test_truncations_keep_the_first_and_the_last_nonempty_version():
    async with opened(exclude="*.tmp") as vol:
        for path in ("/p/thesis", "/p/x.tmp"):
            for contents in (b"first", b"2", b"3", b"last", b"", b""):
                await vol.write_bytes(path, contents)

        assert await trashed_files(vol) == [("/p/thesis", b"first"), ("/p/thesis", b"last")]
        assert len(await vol.listdir("/.trashcan/0")) == 2


async def test_ftruncate_by_writer_is_trashed_except_for_temporary_files():
    async with opened() as vol:
        for path in ("/notes", "/db-journal"):
            async with vol.open(path, "wb") as file:
                await file.write(b"x")
                await file.truncate(0)
        await vol.write_bytes("/uv.lock", b"x")
        await vol.write_bytes("/uv.lock", b"")

        assert await trashed_files(vol) == [("/notes", b"x"), ("/uv.lock", b"x")]


async def test_superseded_copy_is_not_removed_after_it_left_trash():
    async with opened() as vol:
        for contents in (b"1", b"2", b"3"):
            await vol.write_bytes("/p/f", contents)
        await vol.rename((await vol.list_trash())[1].location.removesuffix("/f"), "/rescued")
        await vol.write_bytes("/p/f", b"4")

        assert await vol.read_bytes("/rescued/f") == b"2"


async def test_file_above_max_copy_size_is_logged(caplog):
    async with opened(max_copy_size=4) as vol:
        await vol.write_bytes("/film", b"large")
        await write_in_place(vol, "/film", b"")

        assert await trashed_files(vol) == []
        assert "/film" in caplog.text


async def test_copy_of_a_huge_sparse_file_skips_its_holes():
    async with opened(max_copy_size=1 << 41) as vol:
        async with vol.open("/image", "wb") as file:
            await file.pwrite(b"data", 1 << 40)
        await vol.truncate("/image", 0)
        await vol.restore_trash("/image")

        assert (await vol.stat("/image")).st_blocks * 512 < MIB
        async with vol.open("/image") as file:
            assert await file.pread(10, 1 << 40) == b"data"


# --- operands ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/p/..", "/p/../", "/p/../q", "/p/.", ".", "", b"/p/.."])
async def test_empty_refuses_dots_before_it_removes_anything(path):
    async with opened() as vol:
        for name in "/p/f", "/q":
            await vol.write_bytes(name, b"x")
            await vol.unlink(name)
        with pytest.raises(OSError) as caught:
            await vol.empty_trash(path)

        assert (caught.value.errno, len(await vol.list_trash())) == (errno.EINVAL, 2)


@pytest.mark.parametrize(("path", "to"), [("/p/..", None), ("/p/..", "/out"), ("/q", "/p/..")])
async def test_restore_refuses_the_parent_directory(path, to):
    async with opened() as vol:
        for contents in b"old", b"new":
            await vol.write_bytes("/q", contents)
        with pytest.raises(OSError) as caught:
            await vol.restore_trash(path, as_of=0, to=to)

        assert caught.value.errno == errno.EINVAL
        assert (sorted(await vol.listdir("/")), await vol.read_bytes("/q")) == (["p", "q"], b"new")


async def test_restore_and_empty_enter_no_symlink_that_was_at_the_path_of_a_directory():
    async with opened() as vol:
        await vol.mkdir("/live")
        await vol.write_bytes("/live/f", b"live")
        await vol.symlink("/live", "/p/x")
        await vol.unlink("/p/x")
        await vol.mkdir("/p/x")
        await vol.write_bytes("/p/x/f", b"removed")
        await vol.rmtree("/p/x")
        errors = []

        await vol.restore_trash("/p", as_of=0, on_error=errors.append)
        assert (await vol.readlink("/p/x"), [each.errno for each in errors]) == ("/live", [errno.ENOTDIR])
        await vol.unlink("/p/x")
        await vol.empty_trash("/p/x")
        assert (await vol.list_trash(), await vol.read_bytes("/live/f")) == ([], b"live")


# --- early expiry -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cause", ["full", "max-size"])
async def test_early_expiry_is_partial_logged_and_reported_by_restore(cause, caplog):
    async with opened(Memory("brick", size_limit=24 * MIB), max_size="15MB") as vol:
        paths = {f"/p/{number}" for number in range(20)}
        for path in paths:
            await vol.write_bytes(path, b"x" * MIB)
        await vol.rmtree("/p")
        await (vol.write_bytes("/new", b"x" * 5 * MIB) if cause == "full" else anyio.sleep(7200))

        assert await errors_of(vol, "/p") == [errno.ENOENT]
        lost = {path for path in paths if not await vol.exists(path)}
        assert 0 < len(lost) <= 6
        assert {path for path in paths if repr(path) in caplog.text} == lost


async def test_impossible_allocation_expires_nothing():
    async with opened(Memory("brick", size_limit=8 * MIB)) as vol:
        await vol.write_bytes("/old", b"x")
        await vol.unlink("/old")
        await vol.mknod("/new")
        fd = Fd((await Files(vol.graph.top).iatt("/new")).gfid)
        with pytest.raises(OSError, match="No space"):
            await vol.graph.top.fallocate(Call(), fd, 0, 0, 100 * MIB)

        assert await trashed_files(vol) == [("/old", b"x")]


@pytest.mark.parametrize("removed", ["1", "2", "12"])
async def test_full_pool_purges_trash_of_only_one_disk(removed):
    disks = [Memory(name, size_limit=8 * MIB) for name in "ab"]
    async with opened(Unify("pool", disks, namespace=Memory("names"))) as vol:
        for name in "12":
            await vol.write_bytes(name, b"x" * 5 * MIB)
        for name in removed:
            await vol.unlink(name)
        await vol.write_bytes("/new", b"x" * 5 * MIB)

        assert len(await vol.list_trash()) == len(removed) - 1
