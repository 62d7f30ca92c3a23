"""`put`: sources, conditions, permissions and temporary files."""

import errno
import io
import itertools
import pickle
import threading
from contextlib import suppress
from random import Random
from stat import S_IMODE

import anyio
import attrs
import pytest

import volgraph
from tests.support.listings import raw_listdir
from tests.support.mirrors import memory_mirror, recommended_memory_mirror
from tests.support.put_scenes import ACL, DAY, read
from tests.support.rules import blame_mirror
from volgraph import Translator, VersionConflictError, nothing_changed
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.graph.staging import staged_name
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import (
    Client,
    DelayGen,
    Distribute,
    Memory,
    Server,
    Shard,
    Trace,
    Trash,
    Unify,
    Utime,
    WriteBehind,
)
from volgraph.translators.storage import permissions as acl
from volgraph.vfs.put import StagedFile

pytestmark = pytest.mark.anyio


@pytest.fixture
async def mirror(anyio_backend):
    async with volgraph.open(recommended_memory_mirror()) as vol:
        act_as(vol, 0)
        yield vol


def act_as(vol, uid, groups=()):
    vol._caller.call = attrs.evolve(vol._caller.call, uid=uid, gid=uid, groups=groups)


def unread():
    pytest.fail("the data was read")
    yield b""


async def stream(*pieces):
    for piece in pieces:
        yield piece


async def names(vol):
    await anyio.wait_all_tasks_blocked()
    return sorted(await raw_listdir(vol, "/"))


# --- parents ----------------------------------------------------------------------------------------------------------


async def test_put_creates_parents_only_on_request(vol):
    with pytest.raises(FileNotFoundError):
        await vol.put("/a/b/f", b"data")

    await vol.put("/a/b/f", b"data", parents=True)
    await vol.put("a/c/f", stream(b"da", b"ta"), parents=True)

    assert [await vol.read_bytes(path) for path in ("/a/b/f", "/a/c/f")] == [b"data"] * 2


@pytest.mark.parametrize(
    ("path", "condition", "error"),
    [
        ("/new/f", "a version", VersionConflictError),
        ("/new/f/", ..., IsADirectoryError),
        ("/file/new/f", ..., NotADirectoryError),
        ("/dangling/f", ..., FileNotFoundError),
        ("dangling", ..., FileNotFoundError),
        ("", ..., FileNotFoundError),
    ],
)
async def test_refused_put_creates_no_parents(mirror, path, condition, error):
    await mirror.put("/file", b"")
    await mirror.symlink("/missing/target", "/dangling")

    with pytest.raises(error) as caught:
        await mirror.put(path, unread(), parents=True, if_version=condition)

    assert caught.value.filename == path
    assert nothing_changed(caught.value)
    assert await names(mirror) == ["dangling", "file"]


async def test_unsupported_condition_creates_no_parents():
    async with volgraph.open(memory_mirror()) as vol:
        with pytest.raises(OSError) as caught:
            await vol.put("/new/f", unread(), parents=True, if_version=None)

        assert (caught.value.errno, await names(vol)) == (errno.EOPNOTSUPP, [])


def test_blocking_put_creates_parents():
    with volgraph.open_sync(recommended_memory_mirror()) as vol:
        vol.put("/a/b/f", io.BytesIO(b"data"), parents=True)

        assert vol.read_bytes("/a/b/f") == b"data"


async def test_put_creates_parents_again_after_their_removal(mirror):
    await mirror.put("/a/b/f", b"old", parents=True)
    await mirror.rmtree("/a")

    await mirror.put("/a/b/f", b"new", parents=True, if_version=None)

    assert await mirror.read_bytes("/a/b/f") == b"new"


# --- sources ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["f", "é" * 127 + "x"], ids=["short", "longest"])
async def test_put_replaces_file_and_returns_its_version(vol, name):
    first = await vol.put(name, b"old")
    async with vol.open(name) as before:
        second = await vol.put(name, b"")
        assert (await before.read(), before.version) == (b"old", first)
    assert await read(vol, name) == (b"", second)
    assert await raw_listdir(vol, "/") == [name]


@pytest.mark.both_loops
async def test_put_accepts_buffers_files_and_streams(scratch):
    data = Random(0).randbytes(1_300_000)
    parts = [data[:5], b"", data[5:-9], data[-9:]]
    await scratch.write_bytes("/source", data)
    async with scratch.open("/source") as own:
        for source in (
            memoryview(data),
            io.BytesIO(data),
            io.BufferedReader(io.BytesIO(data)),
            own,
            parts,
            stream(*parts),
        ):
            await scratch.put("/f", source)
            assert await scratch.read_bytes("/f") == data


@pytest.mark.parametrize("data", ["text", "", io.StringIO(), ["text"], [1], None, 5])
async def test_other_data_is_a_type_error(scratch, data):
    with pytest.raises(TypeError):
        await scratch.put("/f", data)
    assert await names(scratch) == []


async def test_stream_is_written_while_it_is_read(scratch):
    async def source():
        for sent in range(0, 4 << 20, 1 << 16):
            (temporary,) = await raw_listdir(scratch, "/")
            assert sent - (await scratch.stat(temporary)).st_size <= 1 << 20
            yield bytes(1 << 16)

    await scratch.put("/f", source())


@pytest.mark.both_loops
async def test_error_of_source_is_raised_unchanged_and_stores_nothing(mirror):
    async def source():
        yield b"half"
        await mirror.read_bytes("/missing")

    version = await mirror.put("/f", b"old")
    with pytest.raises(FileNotFoundError) as caught:
        await mirror.put("/f", source())
    assert (caught.value.filename, nothing_changed(caught.value)) == ("/missing", False)
    assert (await read(mirror, "/f"), await names(mirror)) == ((b"old", version), ["f"])


async def test_only_an_unread_source_can_simply_be_retried():
    class Full(Translator):
        async def writev(self, call, fd, data, offset, flags=0):
            raise volgraph.fail(errno.ENOSPC)

    async with volgraph.open(Full("full", [Memory("m")])) as vol:
        for data, can_retry in ((b"data", True), (io.BytesIO(b"data"), False)):
            with pytest.raises(OSError) as caught:
                await vol.put("/f", data)
            error = caught.value
            assert (error.errno, error.filename, nothing_changed(error)) == (errno.ENOSPC, "/f", can_retry)


async def test_conflict_after_a_stream_was_read_does_not_invite_a_retry(mirror):
    async def raced():
        await mirror.put("/log", b"rival")
        yield b"mine"

    with pytest.raises(VersionConflictError) as late:
        await mirror.put("/log", raced(), if_version=None)
    with pytest.raises(VersionConflictError) as early:
        await mirror.put("/log", unread(), if_version=None)
    assert (nothing_changed(late.value), nothing_changed(early.value)) == (False, True)


@pytest.mark.parametrize(("pieces", "size"), [([b"ab"], 3), ([], 1), ([b"ab", b"c"], 2), ([b"a"], 0)])
async def test_data_of_another_size_is_not_stored(mirror, pieces, size):
    version = await mirror.put("/f", stream(b"o", b"ld"), size=3)
    for data, can_retry in ((stream(*pieces), not pieces), (b"".join(pieces), True)):
        with pytest.raises(OSError, match=f"{size} bytes") as caught:
            await mirror.put("/f", data, size=size)
        error = caught.value
        assert (error.errno, error.filename, nothing_changed(error)) == (errno.EMSGSIZE, "/f", can_retry)
    assert (await read(mirror, "/f"), await names(mirror)) == ((b"old", version), ["f"])


def test_blocking_put_stops_reading_a_source_that_runs_over():
    with volgraph.open_sync(Memory("m")) as vol:
        with pytest.raises(OSError, match="longer than 5 bytes"):
            vol.put("/f", itertools.repeat(b"ab"), size=5)
        assert not vol.exists("/f")


@pytest.mark.parametrize(("size", "kind"), [(-1, ValueError), ("3", TypeError), (3.0, TypeError)])
async def test_invalid_size_is_refused_before_the_data_is_read(scratch, size, kind):
    with pytest.raises(kind):
        await scratch.put("/f", unread(), size=size)


def test_blocking_put_reads_its_source_in_the_calling_thread():
    def source():
        yield b"%d" % threading.get_ident()

    with volgraph.open_sync(recommended_memory_mirror()) as vol:
        version = vol.put("/f", source(), if_version=None)
        for options in ({}, {"buffering": -1}, {"encoding": "ascii"}):
            with vol.open("/f", **options) as file:
                assert file.version == version
        with vol.open("/f") as file:
            vol.put("/f", file, if_version=version)
        with pytest.raises(VersionConflictError):
            vol.put("/f", b"", if_version=version)
        assert vol.read_bytes("/f") == next(source())


@pytest.mark.parametrize(("path", "code"), [("/", errno.EISDIR), ("/new/", errno.EISDIR), ("/no/f", errno.ENOENT)])
async def test_bad_path_fails_before_the_upload(mirror, path, code):
    with pytest.raises(OSError) as caught:
        await mirror.put(path, unread())
    assert (caught.value.errno, caught.value.filename, nothing_changed(caught.value)) == (code, path, True)


async def test_put_follows_symlink(mirror):
    await mirror.mkdir("/d")
    await mirror.symlink("d/f", "/link")
    version = await mirror.put("/link", b"data")
    assert await read(mirror, "/d/f") == (b"data", version)


async def test_put_works_while_a_disk_of_a_pool_is_offline():
    disks = [Memory("a"), Memory("b")]
    async with volgraph.open(Unify("pool", disks, namespace=Memory("names"))) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"")
        await vol.setxattr("/d/f", acl.ACCESS, ACL)
        next(disk for disk in disks if "/d/f" in disk.image()).crash()
        for data in (b"old", b"new"):
            version = await vol.put("/d/f", data)
        assert await read(vol, "/d/f") == (b"new", version)
        assert await vol.getxattr("/d/f", acl.ACCESS) == ACL


# --- conditions -------------------------------------------------------------------------------------------------------


class Opaque(Translator):
    async def rename(self, call, old, new):
        return await self.child.rename(call, old, new)


class Forwarding(Opaque):
    def features(self, inherited):
        return inherited


class Declared(Opaque):
    def features(self, inherited):
        return inherited.only("conditional_rename")


class DropsXdata(Translator):
    def features(self, inherited):
        return inherited

    async def rename(self, call, old, new):
        return await self.child.rename(call.with_xdata(None), old, new)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [Translator, Forwarding, Declared, DelayGen, Distribute, Shard, Trace, Trash, Utime, WriteBehind]
)
async def test_one_of_two_concurrent_writers_wins(kind):
    async def attempt(data, expected):
        with suppress(VersionConflictError):
            stored[data] = await vol.put("/f", data, if_version=expected)

    options = {DelayGen: {"delay_percentage": 0}, WriteBehind: {"active": True}}.get(kind, {})
    async with volgraph.open(kind("filter", [recommended_memory_mirror()], **options)) as vol:
        version = None
        for _ in range(2):
            stored = {}
            async with anyio.create_task_group() as group:
                for data in (b"one", b"two"):
                    group.start_soon(attempt, data, version)
            data, version = await read(vol, "/f")
            assert stored == {data: version}


@pytest.mark.parametrize("version", [None, "", "anything"])
async def test_failed_condition_is_reported_before_the_upload(mirror, version):
    await mirror.put("/f", b"old")
    with pytest.raises(VersionConflictError) as caught:
        await mirror.put("/f", unread(), if_version=version)
    assert nothing_changed(caught.value)
    error = pickle.loads(pickle.dumps(caught.value))
    assert (type(error), error.errno, error.filename) == (VersionConflictError, errno.EEXIST, "/f")


@pytest.mark.parametrize(("data", "later_ns"), [(b"new", 1), (b"longer", 0)])
async def test_write_in_place_during_the_upload_is_a_conflict(mirror, data, later_ns):
    async def source():
        mtime_ns = (await mirror.stat("/f")).st_mtime_ns
        await mirror.write_bytes("/f", data)
        await mirror.utime("/f", ns=(0, mtime_ns + later_ns))
        yield b"mine"

    with pytest.raises(VersionConflictError):
        await mirror.put("/f", source(), if_version=await mirror.put("/f", b"old"))
    assert (await mirror.read_bytes("/f"), await names(mirror)) == (data, ["f"])


CANNOT_CHECK = {
    "blame mirror": lambda: memory_mirror("abc", quorum_type="auto"),
    "unify of blame mirror": lambda: Unify("pool", [Memory("c"), memory_mirror("ab")], namespace=Memory("names")),
    "unify with blame namespace": lambda: Unify("pool", [Memory("c")], namespace=memory_mirror("ab")),
    "distribute": lambda: Distribute("pool", [Memory("a"), Memory("b")]),
    "plugin": lambda: Opaque("plugin", [recommended_memory_mirror()]),
    "plugin that drops xdata": lambda: DropsXdata("plugin", [recommended_memory_mirror()]),
}


@pytest.mark.parametrize("stack", CANNOT_CHECK)
async def test_stack_that_cannot_check_refuses_only_conditions(stack):
    async with volgraph.open(CANNOT_CHECK[stack]()) as vol:
        version = await vol.put("/f", b"old")
        with pytest.raises(OSError) as caught:
            await vol.put("/f", unread(), if_version=version)
        assert (caught.value.errno, nothing_changed(caught.value)) == (errno.EOPNOTSUPP, True)
        assert await names(vol) == ["f"]


DECLARATION = 'return inherited.only("conditional_rename")'


async def refusal_of(top, **options):
    async with volgraph.open(top, **options) as vol:
        with pytest.raises(OSError) as caught:
            await vol.put("/f", unread(), if_version=None)
    assert caught.value.errno == errno.EOPNOTSUPP
    return caught.value.strerror


def culprit(child=None):
    return Opaque("culprit", [child or recommended_memory_mirror()])


PLUGIN_IN_THE_WAY = {
    "above a strict mirror": culprit,
    "above a brick": lambda: culprit(Memory("a")),
    "between filters": lambda: Declared("upper", [Trash("trash", [culprit(Declared("lower", [Memory("a")]))])]),
    "in a pool": lambda: Unify("pool", [Memory("disk"), culprit()], namespace=Memory("names")),
    "above a namespace": lambda: Unify("pool", [Memory("disk")], namespace=culprit()),
}
NO_STRICT_MIRROR = {
    "below the plugin": lambda: culprit(memory_mirror("ab")),
    "below a declared plugin": lambda: Declared("upper", [memory_mirror("ab")]),
    "above the plugin": lambda: blame_mirror("mirror", [culprit(Memory("a")), Memory("b")]),
    "with one replica": lambda: blame_mirror("mirror", [culprit(Memory("a"))]),
    "beside the plugin": lambda: Unify("pool", [culprit(Memory("c")), memory_mirror("ab")], namespace=Memory("names")),
    "distribute": lambda: Distribute("pool", [culprit(Memory("a")), Memory("b")]),
}


@pytest.mark.parametrize("stack", PLUGIN_IN_THE_WAY)
async def test_refusal_names_the_plugin_and_its_declaration(stack):
    text = await refusal_of(PLUGIN_IN_THE_WAY[stack]())

    assert "culprit (Opaque)" in text
    assert DECLARATION in text


@pytest.mark.parametrize("stack", NO_STRICT_MIRROR)
async def test_refusal_blames_no_plugin_if_a_declaration_would_not_help(stack):
    text = await refusal_of(NO_STRICT_MIRROR[stack]())

    assert "culprit" not in text
    assert DECLARATION not in text


@pytest.mark.virtual_time
async def test_plugin_in_a_server_needs_the_same_declaration():
    def client(export):
        return Client("client", remote_host="server", remote_port=1, remote_subvolume=export)

    network, exports = SimNetwork(0), [culprit(Memory("a")), Declared("declared", [Memory("b")])]
    server = Server("server", exports, listen_port=1, auth={each.name: "*" for each in exports})
    async with volgraph.Graph(server, simulated(0, "server", network)):
        text = await refusal_of(client("culprit"), seams=simulated(0, "one", network))
        assert "behind client" in text
        assert DECLARATION in text
        async with volgraph.open(client("declared"), seams=simulated(0, "two", network)) as vol:
            version = await vol.put("/f", b"new", if_version=None)
            assert await read(vol, "/f") == (b"new", version)


async def test_probe_misses_a_declared_plugin_that_moves_targets_aside_by_suffix():
    """The reference warns of this."""

    class KeepsBackups(Translator):
        features = Declared.features

        async def rename(self, call, old, new):
            if new.name.endswith(b".doc"):
                await self.child.rename(call.with_xdata(None), new, Loc(parent=new.parent, name=b"backup"))
            return await self.child.rename(call, old, new)

    async with volgraph.open(KeepsBackups("plugin", [recommended_memory_mirror()])) as vol:
        await vol.write_bytes("/a.doc", b"old")
        _, version = await read(vol, "/a.doc")
        with pytest.raises(VersionConflictError):
            await vol.put("/a.doc", b"new", if_version=version)
        assert not await vol.exists("/a.doc")
        assert await vol.read_bytes("/backup") == b"old"


# --- permissions ------------------------------------------------------------------------------------------------------


async def test_small_file_gets_the_group_that_its_directory_passes_on(mirror):
    await mirror.mkdir("/d")
    await mirror.chown("/d", 0, 77)
    await mirror.chmod("/d", 0o2777)
    await mirror.put("/d/f", b"data")
    assert ((await mirror.stat("/d/f")).st_gid, await raw_listdir(mirror, "/d")) == (77, ["f"])


async def test_small_file_keeps_a_mode_that_forbids_its_owner_to_read(mirror):
    await mirror.chmod("/", 0o777)
    act_as(mirror, 1000)
    await mirror.put("/f", b"old")
    await mirror.chmod("/f", 0o200)
    await mirror.put("/f", b"new")
    act_as(mirror, 0)
    assert (await mirror.read_bytes("/f"), S_IMODE((await mirror.stat("/f")).st_mode)) == (b"new", 0o200)


@pytest.mark.parametrize("change", ["chmod", "chown", "ACL", "creation"])
async def test_small_file_gets_the_permissions_that_its_target_has_at_the_commit(mirror, monkeypatch, change):
    async def change_and_sync(staged, inline):
        if change == "creation":
            await (await mirror.open("/f", "xb", permissions=0o600)).close()
        elif change == "ACL":
            await mirror.setxattr("/f", acl.ACCESS, ACL)
        else:
            await (mirror.chmod("/f", 0o600) if change == "chmod" else mirror.chown("/f", 5, 6))
        expected.append(await access_of(mirror, "/f"))
        await sync_inline(staged, inline)

    if change != "creation":
        await (await mirror.open("/f", "xb", permissions=0o640)).close()
    expected, sync_inline = [], StagedFile._sync_inline
    monkeypatch.setattr(StagedFile, "_sync_inline", change_and_sync)
    version = await mirror.put("/f", b"new")
    assert [await access_of(mirror, "/f")] == expected
    assert (await read(mirror, "/f"), await names(mirror)) == ((b"new", version), ["f"])


async def test_replaced_small_file_takes_neither_the_group_nor_the_acl_of_its_directory(mirror):
    await mirror.put("/f", b"old")
    before = await access_of(mirror, "/f")
    await mirror.chown("/", 0, 77)
    await mirror.chmod("/", 0o2777)
    await mirror.setxattr("/", acl.DEFAULT, ACL)
    await mirror.put("/f", b"new")
    assert await access_of(mirror, "/f") == before


async def access_of(vol, path):
    st, has_acl = await vol.stat(path), acl.ACCESS in await vol.listxattr(path)
    return S_IMODE(st.st_mode), st.st_uid, st.st_gid, has_acl and await vol.getxattr(path, acl.ACCESS)


@pytest.mark.parametrize("inherited", [False, True], ids=["own ACL", "default ACL"])
async def test_permissions_are_kept_and_temporary_file_is_private(mirror, inherited):
    async def source():
        (temporary,) = set(await raw_listdir(mirror, "/")) - {"f"}
        assert (await access_of(mirror, temporary))[0] == 0o400
        await mirror.chown("/f", 5, 6)
        yield b"secret"

    await mirror.put("/f", b"")
    await mirror.setxattr(*(("/", acl.DEFAULT) if inherited else ("/f", acl.ACCESS)), ACL)
    await mirror.chmod("/f", 0o440)
    *_, entries = await access_of(mirror, "/f")
    await mirror.put("/f", source())
    assert await access_of(mirror, "/f") == (0o440, 5, 6, entries)


@pytest.mark.parametrize(("groups", "gid"), [((6,), 6), ((), 7)])
async def test_other_user_keeps_mode_and_permitted_group(mirror, groups, gid):
    await mirror.put("/f", b"")
    await mirror.chown("/f", 5, 6)
    await mirror.chmod("/f", 0o4664)
    await mirror.chmod("/", 0o733)
    act_as(mirror, 7, groups)
    await mirror.put("/f", b"new")
    assert await access_of(mirror, "/f") == (0o664, 7, gid, False)


async def test_mode_is_kept_if_target_is_removed_during_the_upload(mirror):
    async def source():
        await mirror.unlink("/f")
        yield b"new"

    await mirror.put("/f", b"")
    await mirror.chmod("/f", 0o640)
    await mirror.put("/f", source())
    assert (await access_of(mirror, "/f"))[0] == 0o640


async def test_put_works_where_attributes_cannot_be_set():
    class NoChmod(Translator):
        async def fsetattr(self, call, fd, new):
            raise volgraph.fail(errno.EPERM)

    async with volgraph.open(NoChmod("store", [Memory("m")])) as vol:
        version = await vol.put("/f", b"new", if_version=await vol.put("/f", b"old"))
        assert await read(vol, "/f") == (b"new", version)


# --- temporary files --------------------------------------------------------------------------------------------------


async def test_temporary_name_has_not_the_extension_of_its_target(vol):
    async def source():
        seen.extend(await raw_listdir(vol, "/"))
        yield b"rows"

    seen = []
    await vol.put("/day.csv", source())
    (name,) = seen
    assert name.startswith(".volgraph-put-")
    assert name.endswith("-day.csv.tmp")


@pytest.mark.parametrize(
    ("name", "holders"),
    [("a.pdf", "abc"), ("IMG_1", "abc"), ("a.txt", "ab"), ("a.tmp", "a"), ("x" * 99 + ".pdf", "abc")],
)
async def test_replica_count_follows_the_final_name(name, holders):
    mirror = memory_mirror("abc", replicate="*.tmp:1,.*:1,*.pdf:3,img_*:3,*:2", self_heal_daemon=False)
    async with volgraph.open(mirror) as vol:
        await vol.put(name, b"data")
        assert await holders_of(mirror.children, name) == holders


@pytest.mark.parametrize(
    ("name", "holder"), [("a.jpg", "b"), ("a.jpg.part", "b"), ("a.txt", "c"), ("img_" + "x" * 200, "b"), ("a.tmp", "a")]
)
async def test_pool_places_by_the_final_name(name, holder):
    disks = [Memory(each) for each in "abc"]
    pool = Unify("pool", disks, namespace=Memory("names"), scheduler="switch", cases="*.tmp:a;*.jpg:b;img_*:b")
    async with volgraph.open(pool) as vol:
        await vol.put(name, b"data")
        assert await holders_of(disks, name) == holder


async def test_distribute_creates_the_temporary_file_on_the_child_of_the_final_name():
    """Otherwise a replacement would need another child to be online, and leave a link file."""
    disks = [Memory(each) for each in "abcd"]
    async with volgraph.open(Distribute("spread", disks)) as vol:
        for number in range(12):
            await vol.put(f"/{number}", b"data")
        entries = [path for disk in disks for path in disk.image() if path[1:].isdigit()]
        assert len(entries) == 12


async def holders_of(bricks, name):
    """Return the names of the bricks that have the data of a file in the root."""
    holders = ""
    for brick in bricks:
        with suppress(FileNotFoundError):
            if (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=name.encode()))).iatt.size:
                holders += brick.name
    return holders


# --- abandoned temporary files ----------------------------------------------------------------------------------------


async def test_scrub_removes_only_idle_temporary_files(vol):
    idle, recent, directory = (staged_name(b"f", Random(seed)).decode() for seed in range(3))
    ages = {idle: DAY + 60, recent: DAY - 60, f"{idle}.saved": 2 * DAY, ".volgraph-put-notes": 2 * DAY}
    await vol.mkdir(directory)
    for name, age in ages.items():
        await vol.write_bytes(path := f"{directory}/{name}", b"data")
        await vol.utime(path, (0, (await vol.stat(path)).st_mtime - age))
    await vol.utime(directory, (0, 0))
    await vol.heal()
    assert set(await raw_listdir(vol, directory)) == ages.keys()
    assert (await vol.heal(verify=True)).clean
    assert set(await raw_listdir(vol, directory)) == ages.keys() - {idle}
