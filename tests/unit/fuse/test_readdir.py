"""A mount's directory offsets stay valid on other descriptors, and across changes and failovers."""

import pytest

import volgraph
from tests.support.fuse.fake_kernel import fake_kernel, mount_graph
from tests.support.mirrors import disk_mirror, recommended_disk_mirror, recommended_memory_mirror
from volgraph.fuse import abi, readdir
from volgraph.fuse.abi import Request
from volgraph.graph import Gfid
from volgraph.translators import Distribute, Memory, Posix

pytestmark = pytest.mark.anyio

NAMES = list("abcdefghi")


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


async def opendir(mount):
    return abi.OPENED.unpack(await mount.request(Request.OPENDIR, abi.OPEN.pack(0, 0)))[0]


async def page(mount, handle, offset, count=4, plus=False):
    """Return the names and offsets of up to `count` entries with short names."""
    prefix = len(abi.NO_ENTRY) if plus else 0
    size = prefix + abi.DIRENT.size + 8
    body = abi.IO.pack(handle, offset, count * size, 0, 0, 0, 0)
    reply = await mount.request(Request.READDIRPLUS if plus else Request.READDIR, body)
    dirents = [reply[start + prefix : start + size] for start in range(0, len(reply), size)]
    return [(abi.dirent_name(each).decode(), abi.DIRENT.unpack_from(each)[1]) for each in dirents]


async def remainder(mount, offset, handle=None, **options):
    """List to the end. Without a `handle`, open the directory for each page, as an NFS server does."""
    entries = []
    while more := await page(mount, handle or await opendir(mount), offset, **options):
        entries += more
        offset = more[-1][1]
    return entries


def names_of(entries):
    return sorted(name for name, _ in entries if name not in (".", ".."))


async def filled(mount):
    await mount.device.session.graph.up(10)
    volume = volgraph.Volume(mount.device.session.graph)
    for name in NAMES:
        await volume.write_bytes(f"/{name}", b"")
    return volume


@pytest.mark.parametrize("plus", [False, True])
@pytest.mark.parametrize("reopens", [False, True])
async def test_listing_resumes_correctly_from_every_offset(plus, reopens):
    async with fake_kernel(Distribute("spread", [Memory("a"), Memory("b")])) as mount:
        await filled(mount)
        handle = await opendir(mount)
        whole = await remainder(mount, 0, handle, plus=plus)
        assert names_of(whole) == NAMES
        for position, (_, offset) in enumerate(whole, 1):
            rest = await remainder(mount, offset, None if reopens else handle, count=position, plus=plus)
            assert rest == whole[position:]
        assert await page(mount, handle, 1 << 62) == []


async def test_offset_is_valid_after_a_remount(tmp_path):
    async with fake_kernel(Posix("brick", directory=tmp_path)) as mount:
        await filled(mount)
        whole = await remainder(mount, 0)
    async with fake_kernel(Posix("brick", directory=tmp_path)) as mount:
        assert await remainder(mount, whole[4][1]) == whole[5:]


async def test_removals_between_descriptors_skip_no_other_entry(tmp_path):
    async with fake_kernel(Posix("brick", directory=tmp_path)) as mount:
        volume = await filled(mount)
        first = await page(mount, await opendir(mount), 0, count=8)
        for name in "abeh":
            await volume.unlink(f"/{name}")
        assert names_of(await remainder(mount, dict(first)["c"], count=1)) == list("dfgi")


async def test_first_descriptor_continues_after_another_has_resumed_its_pass():
    async with fake_kernel(Memory("brick")) as mount:
        await filled(mount)
        handle = await opendir(mount)
        first = await page(mount, handle, 0)
        rest = await remainder(mount, first[-1][1])
        assert await remainder(mount, first[-1][1], handle) == rest
        assert names_of(first + rest) == NAMES


async def test_offsets_survive_a_heal_that_reorders_the_entries(tmp_path):
    for brick in "ab":
        (tmp_path / brick).mkdir()
    mirror = disk_mirror(tmp_path / "a", tmp_path / "b", self_heal_daemon=False)
    async with volgraph.open(mirror) as volume, mount_graph(volume.graph) as mount:
        await filled(mount)
        (tmp_path / "a/0").touch()
        (tmp_path / "b/1").touch()
        whole = await remainder(mount, 0, await opendir(mount))
        assert names_of(whole) == ["0", "1", *NAMES]
        await volume.heal(verify=True)
        for position, (_, offset) in enumerate(whole, 1):
            assert await remainder(mount, offset) == whole[position:]
        assert await remainder(mount, 0) != whole


async def test_unlinking_reader_skips_no_entry_despite_second_reader():
    async with fake_kernel(Memory("brick")) as mount:
        volume, offset = await filled(mount), 0
        while entries := await page(mount, await opendir(mount), offset):
            offset = entries[-1][1]
            for name in names_of(entries):
                await volume.unlink(f"/{name}")
            assert names_of(await remainder(mount, 0)) == sorted(await volume.listdir("/"))
        assert await volume.listdir("/") == []


async def test_new_listing_sees_new_entry_while_old_one_continues():
    async with fake_kernel(Memory("brick")) as mount:
        volume = await filled(mount)
        earlier = await remainder(mount, 0)
        await volume.write_bytes("/z", b"")
        handle = await opendir(mount)
        first = await page(mount, handle, 0)
        await remainder(mount, earlier[6][1])
        assert names_of(first + await remainder(mount, first[-1][1])) == [*NAMES, "z"]


def test_oldest_listings_are_forgotten_but_never_the_latest_two(monkeypatch):
    monkeypatch.setattr(readdir, "REMEMBERED_MAX", 3 * (readdir.LISTING_OVERHEAD + 4))
    recent = readdir.RecentListings()
    listings = [readdir.ListingPass(Gfid(bytes([number]) * 16), None, dirents=[b""] * 4) for number in range(4)]
    for listing in (*listings, listings[3]):
        recent.store(listing)
    assert [recent.find(each.directory, 0) for each in listings] == [None, *listings[1:]]
    listings[0].dirents *= 100
    recent.store(listings[0])
    assert [recent.find(each.directory, 0) for each in listings] == [listings[0], None, None, listings[3]]


# --- attributes -------------------------------------------------------------------------------------------------------


async def listed_nodes(mount, directory=abi.ROOT):
    """Return the node ID of each entry with a short name. It is 0 if the kernel must look the entry up."""
    handle = abi.OPENED.unpack(await mount.request(Request.OPENDIR, abi.OPEN.pack(0, 0), directory))[0]
    reply = await mount.request(Request.READDIRPLUS, abi.IO.pack(handle, 0, 4096, 0, 0, 0, 0), directory)
    size = abi.ENTRY.size + abi.DIRENT.size + 8
    entries = [reply[start : start + size] for start in range(2 * size, len(reply), size)]
    return {abi.dirent_name(each[abi.ENTRY.size :]).decode(): abi.ENTRY.unpack_from(each)[0] for each in entries}


@pytest.mark.parametrize("is_mirror", [True, False], ids=["strict mirror", "distribute"])
async def test_subdirectory_needs_a_lookup_only_if_it_spans_subvolumes(is_mirror):
    top = recommended_memory_mirror() if is_mirror else Distribute("spread", [Memory("a"), Memory("b")])
    async with volgraph.open(top) as volume, mount_graph(volume.graph) as mount:
        await volume.mkdir("/d")
        assert bool((await listed_nodes(mount))["d"]) == is_mirror


async def test_subdirectory_that_another_client_has_moved_needs_a_lookup():
    async with volgraph.open(Memory("brick")) as volume, mount_graph(volume.graph) as mount:
        for name in ("/d", "/to"):
            await volume.mkdir(name)
        target = (await listed_nodes(mount))["to"]
        await volume.rename("/d", "/to/d")
        await volume.chmod("/to/d", 0o700)  # so that it differs in more than its times
        assert await listed_nodes(mount, target) == {"d": 0}


async def test_only_the_post_op_of_an_own_change_explains_a_listed_ctime():
    async with volgraph.open(recommended_memory_mirror()) as volume, mount_graph(volume.graph) as mount:
        await volume.write_bytes("/f", b"")
        node = (await listed_nodes(mount))["f"]
        await mount.request(Request.SETATTR, abi.SETATTR.pack(abi.SET_MODE, *[0] * 10, 0o600, 0, 0, 0, 0), node)
        await volume.graph.top.rest()
        assert await listed_nodes(mount) == {"f": node}
        await volume.chmod("/f", 0o600)
        assert await listed_nodes(mount) == {"f": 0}


@pytest.mark.linux
async def test_cold_file_that_was_only_listed_is_resolved_without_fops(tmp_path):
    bricks = [tmp_path / name for name in "abc"]
    for brick in bricks:
        brick.mkdir()
    async with volgraph.open(recommended_disk_mirror(*bricks)) as volume:
        await volume.mkdir("/d")
        await volume.write_bytes("/d/f", b"")
    async with volgraph.open(recommended_disk_mirror(*bricks)) as volume, mount_graph(volume.graph) as mount:
        node = (await listed_nodes(mount, (await listed_nodes(mount))["d"]))["f"]
        session = mount.device.session
        found = session.resolve_node(session.callers.of((0, 0, 0)), session.nodes[node])
        assert found.gfid == session.nodes[node].gfid
