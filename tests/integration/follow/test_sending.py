"""The sending side of features/follow: history, redundancy, reuse of contents, and files that are hard to send."""

import errno
import random
import unicodedata

import anyio
import attrs
import pytest

import volgraph
from tests.support.follow import NEVER, Site, contents_of, new_disks, tree_of
from tests.support.rules import blame_mirror
from tests.support.small_s3 import SmallS3
from volgraph import Translator
from volgraph.admin.health import Health
from volgraph.graph import fail
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Cipher, Follow, Memory, Trash
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.features.follow import sender, store
from volgraph.translators.features.follow.target import Archived, KeyRefused

pytestmark = pytest.mark.anyio
virtual_time = pytest.mark.virtual_time

MINUTE, HOUR, DAY = 60, 3600, 86400
KIB, MIB = 1 << 10, 1 << 20


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_bytes(new_key_file())
    return str(tmp_path / "key")


@pytest.fixture(params=["bucket", "volume", "bucket+key", "volume+key"])
def site(request, key_file):
    kind, _, key = request.param.partition("+")
    return Site(kind, key_file=key_file if key else None)


@pytest.fixture
def uploads(monkeypatch):
    """The key of each upload of a file."""
    keys, put = [], sender.Objects.put
    monkeypatch.setattr(sender.Objects, "put", lambda self, key, *args: keys.append(key) or put(self, key, *args))
    return keys


def opened(site, **options):
    return site.open_over(Memory("m", store=site.disks[0]), **options)


def limited(site, size_limit, seed, **options):
    far = Memory("far", store=site.target_store, size_limit=size_limit)
    top = Follow("offsite", [Memory("m", store=site.disks[0])], target=far, delay=NEVER, **site.options, **options)
    return volgraph.open(top, seams=simulated(seed))


def now(volume):
    return volume.graph.top.seams.clock.time_ns() / 1e9


def noise(seed, size):
    return random.Random(seed).randbytes(size)


async def send(volume, **files):
    """Write files, or remove those given as None, and run a round. Return a time at which the target has that state."""
    for name, data in files.items():
        await (volume.unlink(f"/{name}") if data is None else volume.write_bytes(f"/{name}", data))
    report = await volume.heal()
    assert report.clean, report.items
    await anyio.sleep(1)
    return now(volume)


async def restored(site, as_of=None, **options):
    tree, report = await site.restored(as_of=as_of, **options)
    assert report.notes == []
    return {path[1:]: data for path, data in contents_of(tree).items()}


async def data_objects(site):
    return [data for key, data in (await site.objects()).items() if not key.startswith(store.META)]


async def diagnosis(volume):
    health = await volume.health()
    return health.verdict, [finding.code for finding in health.findings]


# --- history ----------------------------------------------------------------------------------------------------------


@virtual_time
async def test_idle_process_expires_old_versions_after_keep_period(site):
    async with opened(site, delay=5, keep="6h", scan_interval="30d") as volume:
        before = await send(volume, edited=b"old", removed=b"12345")
        await anyio.sleep(7 * HOUR)
        await send(volume, edited=b"new", removed=None)
        await anyio.sleep(5.9 * HOUR)

        assert await restored(site, before) == {"edited": b"old", "removed": b"12345"}
        assert "8 B of history" in str(Health.from_json((await volume.health()).as_json()))

        await anyio.sleep(1.2 * HOUR)
        assert len(await data_objects(site)) == 1
        assert (await volume.health()).tree.lag.history_bytes == 0
        with pytest.raises(FileNotFoundError):
            await restored(site, before)


@virtual_time
async def test_thinning_spares_first_stable_hourly_and_last_versions(site, monkeypatch):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 3)
    minutes = {b"first": 1, b"brief": 1, b"brief too": 1, b"stable": 55, b"hourly": 3, b"brief again": 1, b"last": 1}
    times = {}
    async with opened(site) as volume:
        await anyio.sleep(HOUR - now(volume) % HOUR + 1)
        for data, lifetime in minutes.items():
            times[data] = await send(volume, busy=data, **({"other": b"x"} if data == b"brief too" else {}))
            await anyio.sleep(lifetime * MINUTE)
        await send(volume, busy=None)
        assert (await restored(site, times[b"brief again"]))["busy"] == b"brief again"
        await anyio.sleep(6 * DAY)
        await send(volume)

    found = [(await site.restored(as_of=time))[0]["/busy"]["data"] for time in times.values()]
    assert found == [b"first", b"first", b"first", b"stable", b"hourly", b"hourly", b"last"]
    assert len(await data_objects(site)) == 5
    assert await restored(site, times[b"brief too"], path="/other") == {"other": b"x"}


@virtual_time
async def test_version_that_was_stable_before_its_upload_is_not_thinned():
    site = Site()
    async with opened(site) as volume:
        await send(volume, f=b"first")
        await volume.write_bytes("/f", b"sent late")
        await anyio.sleep(2.5 * HOUR - now(volume) % HOUR)
        before = await send(volume)
        await send(volume, f=b"last")
        await anyio.sleep(DAY)
        await send(volume)

    assert await restored(site, before) == {"f": b"sent late"}


@virtual_time
async def test_rename_adds_no_history_and_old_name_stays_restorable(site):
    async with opened(site) as volume:
        before = await send(volume, a=b"old")
        await volume.rename("/a", "/b")
        await send(volume)
        assert len(await data_objects(site)) == 1
        assert await restored(site, before) == {"a": b"old"}

        await send(volume, b=b"new")
        assert await restored(site, before) == {"a": b"old"}


@virtual_time
async def test_old_version_stays_in_place_if_the_store_cannot_copy(uploads):
    async def refuse(old, new, size):
        raise KeyRefused(errno.EFBIG, "too large")

    site = Site()
    site.bucket.copy = refuse
    async with opened(site) as volume:
        before = await send(volume, edited=b"old", removed=b"gone")
        await send(volume, edited=b"new", removed=None)
        await send(volume)
        assert await restored(site, before) == {"edited": b"old", "removed": b"gone"}
        assert await restored(site) == {"edited": b"new"}

        await anyio.sleep(8 * DAY)
        await send(volume)
        assert (await data_objects(site), len(uploads)) == ([b"new"], 3)


@virtual_time
@pytest.mark.parametrize("site", ["bucket", "bucket+key"], indirect=True)
async def test_unindexed_object_is_retained_for_keep_period(site):
    async with opened(site) as volume:
        await send(volume)
        await send(volume, f=b"the last copy")
        for key in [key for key in site.bucket.objects if key.endswith("index-000000000002")]:
            del site.bucket.objects[key]
        await send(volume, f=None)
        assert await restored(site) == {}

        for days, left in (6, 1), (2, 0):
            await anyio.sleep(days * DAY)
            await send(volume)
            assert len(await data_objects(site)) == left


@virtual_time
async def test_state_behind_an_index_gap_stays_reported_after_the_repair():
    site = Site()
    async with opened(site) as volume:
        times = [await send(volume, **{name: b"x"}) for name in "abc"]
        for key in [key for key in site.bucket.objects if key.endswith("index-000000000002")]:
            del site.bucket.objects[key]
        times.append(await send(volume))

    assert [(await site.restored(as_of=time))[1].is_whole for time in times[1:]] == [False, False, True]


@virtual_time
@pytest.mark.parametrize("keep", [0, "1d"])
@pytest.mark.parametrize("has_space_for_index", [False, True])
@pytest.mark.parametrize("site", ["volume", "volume+key"], indirect=True)
async def test_full_target_keeps_its_history_until_keep_is_lowered(site, has_space_for_index, keep):
    old, new = noise(1, 300 * KIB), noise(2, 200 * KIB)
    async with opened(site) as volume:
        before = await send(volume, old=old)
        await send(volume, old=None)
    limit = site.target_store.pages * 4 * KIB + has_space_for_index * 100 * KIB
    await anyio.sleep(2 * DAY)
    async with limited(site, limit, 100) as volume:
        await volume.write_bytes("/new", new)
        assert not (await volume.heal()).clean
    async with limited(site, limit, 101) as volume:
        assert await diagnosis(volume) == ("degraded", ["target-full"])
        hints = str(await volume.health())
        assert hints.index("restore --list") < hints.index("option keep")
    assert await restored(site, before) == {"old": old}

    async with limited(site, limit, 102, keep=keep) as volume:
        await send(volume)
        assert await diagnosis(volume) == ("healthy", [])
    assert await restored(site) == {"new": new}


@virtual_time
@pytest.mark.parametrize("site", ["volume", "volume+key"], indirect=True)
async def test_removal_frees_a_full_target_that_keeps_no_history(site):
    async with opened(site, keep=0) as volume:
        await send(volume, large=noise(1, 300 * KIB), a=b"x")
    async with limited(site, site.target_store.pages * 4 * KIB, 100, keep=0) as volume:
        await volume.rename("/a", "/b")
        await send(volume, large=None, new=b"y")

    assert await restored(site) == {"b": b"x", "new": b"y"}


@virtual_time
@pytest.mark.parametrize("keep", [0, "1d"])
@pytest.mark.parametrize("site", ["volume", "volume+key"], indirect=True)
async def test_full_target_is_taken_over_after_keep_is_lowered(site, keep):
    old = noise(1, 100 * KIB)
    async with opened(site) as volume:
        before = await send(volume, f=old)
        await send(volume, f=b"new")
    site.disks, limit = new_disks(), site.target_store.pages * 4 * KIB
    await anyio.sleep(2 * DAY)
    async with limited(site, limit, 100) as volume:
        with pytest.raises(OSError, match=r"(?s)too full to be taken over.*restore --list.*option keep"):
            await volume.restore_offsite()
    assert await restored(site, before) == {"f": old}

    async with limited(site, limit, 101, keep=keep) as volume:
        assert (await volume.restore_offsite()).took_over
        assert await restored(site) == {"f": b"new"}
        await send(volume)
        assert (await volume.check_offsite()).is_whole


def set_quota(site, quota):
    """Make a bucket refuse all writes once it holds this many bytes."""
    stored = site.bucket._stored

    async def checked(*args):
        if sum(map(len, site.bucket.files().values())) >= quota:
            raise fail(errno.EDQUOT)
        return await stored(*args)

    site.bucket._stored = checked


@virtual_time
async def test_zero_keep_frees_leftover_of_failed_upload():
    site, new = Site(), noise(2, 40 * KIB)
    set_quota(site, 60 * KIB)
    async with opened(site) as volume:
        await send(volume, f=noise(1, 40 * KIB))
        await volume.write_bytes("/f", new)
        assert not (await volume.heal()).clean

    async with opened(site, keep=0) as volume:
        await send(volume)

    assert await data_objects(site) == [new]


@virtual_time
async def test_full_target_hint_names_the_offline_replica_that_prevents_expiry():
    site = Site()
    async with site.open() as volume:
        await send(volume, f=b"1")
        set_quota(site, 0)
        volume.graph.node("b").crash()
        await volume.write_bytes("/g", b"2")
        await volume.heal()
        hints = str(await volume.health())

    assert "no space can be freed there while b is offline" in hints
    assert "option keep" not in hints


def test_keep_requires_a_unit_in_text_but_not_as_a_number(tmp_path):
    def stack(keep):
        return Follow("offsite", [Memory("m")], target=Memory("far"), keep=keep)

    with pytest.raises(ValueError, match="write 14d for days"):
        stack("14")
    assert [stack(keep).keep for keep in ("0", "14d", 14)] == [0, 14 * DAY, 14]
    volgraph.to_spec(stack(14)).save(tmp_path / "v.vol")
    assert "option keep 14s" in (tmp_path / "v.vol").read_text()


@virtual_time
@pytest.mark.parametrize("keep", [0, "7d"])
async def test_restore_tolerates_uploads_of_the_round_it_cancels(key_file, keep):
    site = Site(key_file=key_file, keep=keep, rate=10 * KIB)
    async with opened(site, delay=5) as volume:
        await send(volume, f=b"1")
        await volume.write_bytes("/small", b"2")
        await volume.write_bytes("/large", noise(1, 300 * KIB))
        await anyio.sleep(7)
        assert len(await data_objects(site)) == 2

        assert (await volume.restore_offsite("/f", to="/r")).is_whole
        assert (await volume.check_offsite()).is_whole
        if keep:
            assert await restored(site) == {"f": b"1", "small": b"2"}  # by another process
        await anyio.sleep(MINUTE)

    assert (await restored(site)).keys() == {"f", "small", "large", "r/f"}


# --- checks of the target ---------------------------------------------------------------------------------------------


@virtual_time
@pytest.mark.parametrize("site", ["bucket", "bucket+key"], indirect=True)
async def test_damaged_metadata_record_is_tolerated_and_repaired(site):
    async with opened(site) as volume:
        await send(volume, f=b"1")
        await send(volume, f=b"2")
        records = {key: data for key, data in site.bucket.files().items() if key.startswith(store.META)}
        assert len(records) == 6
        for key, data in records.items():
            for damaged in (None, data[:30] + bytes([data[30] ^ 1]) + data[31:]):
                site.bucket.write(key, damaged) if damaged else site.bucket.objects.pop(key)
                assert await restored(site) == {"f": b"2"}
                await send(volume)
                assert site.bucket.files()[key] == data


@virtual_time
@pytest.mark.parametrize(("scan_interval", "wait"), [("10m", 11 * MINUTE), ("30d", DAY + MINUTE)])
async def test_idle_process_detects_objects_missing_from_target(scan_interval, wait):
    site = Site(delay=5, scan_interval=scan_interval)
    async with opened(site) as volume:
        await send(volume, f=b"x")
        site.link.requests.clear()
        await anyio.sleep(wait)
        assert site.link.requests == {"list": 2}

        del site.bucket.objects["f"]
        await anyio.sleep(wait)
        assert await site.files() == {"f": b"x"}

        site.bucket.objects.clear()
        await anyio.sleep(wait)
        assert "emptied" in (await diagnosis(volume))[1]


@virtual_time
async def test_archived_index_is_replaced_and_retained_for_keep_period(uploads):
    site = Site()
    async with opened(site) as volume:
        await send(volume, old=b"1")
        get, archived = site.bucket.get, set(filter(store.SEGMENT.fullmatch, site.bucket.objects))

        async def get_unless_archived(key, sink):
            if key in archived:
                raise Archived(errno.EACCES, "archived")
            return await get(key, sink)

        site.bucket.get = get_unless_archived
        await send(volume, new=b"2")
        assert (await restored(site), uploads) == ({"old": b"1", "new": b"2"}, ["old", "new"])

        for days, left in (6, archived), (2, set()):
            await anyio.sleep(days * DAY)
            await send(volume)
            assert archived & site.bucket.objects.keys() == left


@pytest.mark.parametrize("by_older_release", [False, True])
async def test_rename_to_nfc_keeps_the_file_in_a_normalizing_store(by_older_release, tmp_path, monkeypatch):
    pytest.importorskip("obstore")
    with SmallS3(tmp_path) as s3:
        s3.normalize = lambda key: unicodedata.normalize("NFC", key)
        async with volgraph.open(Follow("offsite", [Memory("m")], delay=NEVER, keep=0, **s3.options("p"))) as volume:
            await volume.write_bytes("/cafe\u0301", b"menu")
            with monkeypatch.context() as patch:
                if by_older_release:
                    patch.setattr(sender, "upload_key", store.own_key)
                assert (await volume.heal()).clean
            await volume.rename("/cafe\u0301", "/caf\u00e9")
            assert (await volume.heal()).clean

        assert s3.objects["p/caf\u00e9"].data == b"menu"


# --- contents that the target has -------------------------------------------------------------------------------------


@virtual_time
async def test_hard_links_and_copies_are_uploaded_once(site, uploads):
    site.link.seconds = 0.01
    async with opened(site) as volume:
        await volume.write_bytes("/a", data := noise(1, 300 * KIB))
        await volume.link("/a", "/b")
        await send(volume)
        await volume.link("/a", "/c")
        await send(volume, copy=data)
        assert len(uploads) == 1

        await send(volume, b=b"changed")
        assert len(uploads) == 2
        assert (await site.restored())[0] == await tree_of(volume)


@virtual_time
@pytest.mark.parametrize("keep", [0, "7d"])
async def test_log_rotation_uploads_only_the_new_log(site, keep, uploads):
    site.link.seconds = 0.01
    async with opened(site, keep=keep) as volume:
        await send(volume, **{f"log{number}": b"day %d" % number for number in range(6)})
        for number in reversed(range(5)):
            await volume.rename(f"/log{number}", f"/log{number + 1}")
        uploads.clear()
        await send(volume, log0=b"today")

        assert len(uploads) == 1
        assert (await site.restored())[0] == await tree_of(volume)


@virtual_time
@pytest.mark.parametrize("site", ["volume", "volume+key"], indirect=True)
async def test_moved_target_keeps_history_and_gets_only_changes(site, uploads):
    async with opened(site) as volume:
        before = await send(volume, same=b"1", edited=b"2", removed=b"3", removed_later=b"4")
        await send(volume, removed=None)
    objects = await site.objects()
    async with site.target_volume() as far:
        for key, data in objects.items():
            await far.unlink(key)
            await far.write_bytes(key, data)
    uploads.clear()
    async with opened(site) as volume:
        await send(volume, edited=b"5", removed_later=None)

    assert len(uploads) == 1
    assert await restored(site) == {"same": b"1", "edited": b"5"}
    assert await restored(site, before) == {"same": b"1", "edited": b"2", "removed": b"3", "removed_later": b"4"}


# --- files that are hard to send --------------------------------------------------------------------------------------


@attrs.define(eq=False)
class CorruptsOrDenies(Translator):
    """Can return damaged contents, and refuse access to one directory."""

    is_rotten: bool = False
    forbidden: bytes | None = None

    async def readv(self, *args, **keywords):
        reply = await self.child.readv(*args, **keywords)
        return attrs.evolve(reply, data=bytes(reply.data).upper()) if self.is_rotten else reply

    async def opendir(self, call, loc, fd):
        if loc.gfid == self.forbidden:
            raise fail(errno.EACCES)
        return await self.child.opendir(call, loc, fd)

    async def lookup(self, call, loc):
        if loc.parent == self.forbidden:
            raise fail(errno.EACCES)
        return await self.child.lookup(call, loc)


def faulty(site, **faults):
    return site.open_over(CorruptsOrDenies("faulty", [Memory("m", store=site.disks[0])], **faults))


@virtual_time
async def test_changed_contents_with_unchanged_times_are_reported_until_touched():
    site = Site()
    async with opened(site) as volume:
        await anyio.sleep(0.5)
        await send(volume, photo=b"good")
    for verify in (True, False):
        async with faulty(site, is_rotten=True) as volume:
            report = await volume.heal(verify=verify)
            assert ([item.path for item in report.pending], report.healed) == (["/photo"], [])
            await volume.chmod("/photo", 0o600)
    assert await site.files() == {"photo": b"good"}

    async with faulty(site, is_rotten=True) as volume:
        assert await diagnosis(volume) == ("degraded", ["may-be-damaged"])
        assert any("--to" in each.line and ":/photo" in each.line for each in (await volume.health()).commands)
        await volume.utime("/photo")
        await send(volume)
        assert (await site.files(), await diagnosis(volume)) == ({"photo": b"GOOD"}, ("healthy", []))


@virtual_time
async def test_unreadable_directory_affects_only_itself():
    site = Site(delay=1)
    async with opened(site) as volume:
        await volume.mkdir("/private")
        await volume.mkdir("/lost+found")
        await send(volume, removed=b"x", **{"private/f": b"y", "lost+found/f": b"z"})
    async with faulty(site, forbidden=site.disks[0].root.names[b"private"].gfid) as volume:
        await anyio.sleep(1.1 * HOUR)
        await volume.unlink("/removed")
        await volume.write_bytes("/new", b"z")
        await anyio.sleep(3)

        assert await site.files() == {"private/f": b"y", "new": b"z"}
        assert await diagnosis(volume) == ("degraded", ["lagging", "unchecked"])


@virtual_time
@pytest.mark.parametrize("with_effect", [False, True])
async def test_failed_upload_affects_only_its_file_and_counts_as_pending(with_effect):
    site = Site(delay=1)
    put = site.bucket.put

    async def put_or_fail(key, *args):
        etag = await put(key, *args) if with_effect or key != "bad" else None
        if key == "bad":
            raise fail(errno.EIO)
        return etag

    async with opened(site) as volume:
        await send(volume, bad=b"old")
        site.bucket.put = put_or_fail
        for path in ("/bad", "/good"):
            await volume.write_bytes(path, b"new")
        assert [item.path for item in (await volume.heal()).pending] == ["/bad"]
        tree, report = await site.restored(as_of=now(volume) + 0.1)
        assert (contents_of(tree), report.pending) == ({"/bad": b"old", "/good": b"new"}, 1)

        site.bucket.put = put
        await anyio.sleep(MINUTE)
        assert await restored(site) == {"bad": b"new", "good": b"new"}
        assert (await site.restored())[1].is_whole


@virtual_time
@pytest.mark.parametrize("is_rewritten", [False, True])
@pytest.mark.parametrize("bypasses_hook", [False, True])
async def test_growing_file_is_sent_unless_it_is_also_rewritten(is_rewritten, bypasses_hook):
    site, size = Site(rate="1MB"), 3 * MIB

    async def grow(node, fd):
        for number in range(1000):
            for offset in [size + 4 * number, *[0, size - 8] * is_rewritten]:
                await node.writev(volgraph.graph.Call(), fd, b"%04d" % number, offset)
            await anyio.sleep(0.1)

    async with opened(site) as volume, anyio.create_task_group() as tasks:
        await volume.write_bytes("/log", noise(1, size))
        fd = volgraph.graph.Fd(site.disks[0].root.names[b"log"].gfid)
        tasks.start_soon(grow, volume.graph.node("m" if bypasses_hook else "offsite"), fd)
        await volume.heal()
        sent, log = await restored(site), await volume.read_bytes("/log")
        tasks.cancel_scope.cancel()

    if is_rewritten:
        assert sent == {}
    else:
        assert size < len(sent["log"]) < len(log)
        assert log.startswith(sent["log"])


# --- warnings ---------------------------------------------------------------------------------------------------------


def test_cipher_below_an_unencrypted_copy_is_a_warning(key_file):
    def warnings(target, **options):
        return Follow(
            "offsite", [Cipher("vault", [Memory("m")], key_file=key_file)], target=target, **options
        ).warnings()

    assert ["vault" in each for each in warnings(Memory("far"))] == [True]
    assert not warnings(Memory("far"), key_file=key_file)
    assert not warnings(Cipher("far", [Memory("disk")], key_file=key_file))


@virtual_time
async def test_misplaced_node_of_a_target_is_reported():
    top = Follow("offsite", [Memory("m")], target=blame_mirror("far", [Trash("trash", [Memory("a")]), Memory("b")]))

    assert len(top.warnings()) == 1
    async with volgraph.open(top, seams=simulated(1)) as volume:
        assert await diagnosis(volume) == ("degraded", ["misplaced"])
