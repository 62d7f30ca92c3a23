"""features/follow: what reaches the target and when, what is refused, and what `status` shows."""

import errno
import gzip
import json
import os
import stat

import anyio
import anyio.lowlevel
import attrs
import pytest

import volgraph
from tests.support.follow import NEVER, Site, contents_of, new_disks, populate, tree_of
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph import Graph, SpecError, Translator
from volgraph.admin.health import Health
from volgraph.daemon.web import metrics
from volgraph.graph import fail
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, DelayGen, Follow, Memory, Server, Unify
from volgraph.translators.common import encryption
from volgraph.translators.features.follow import bucket, changes, store

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

LARGE = 3 << 20
both_kinds = pytest.mark.parametrize("kind", ["bucket", "volume"])


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").write_bytes(encryption.new_key_file())
    return str(tmp_path / "key")


async def heal(volume, **options):
    report = await volume.heal(**options)
    assert report.clean, report.items


async def lag(volume):
    return (await volume.health()).tree.lag


async def codes(volume):
    return [finding.code for finding in (await volume.health()).findings]


# --- the copy ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("encrypted", [False, True])
async def test_restore_equals_volume(kind, encrypted, key_file):
    site = Site(kind, key_file=key_file if encrypted else None)
    async with site.open() as volume:
        await populate(volume)
        await heal(volume)
        expected = await tree_of(volume)

    tree, report = await site.restored()

    assert tree == expected
    assert (report.missed, report.notes) == (0, [])


@pytest.mark.slow
@both_kinds
@pytest.mark.both_loops
async def test_changes_are_uploaded_in_background_under_same_paths(kind):
    site = Site(kind, delay=1)
    async with site.open() as volume:
        await volume.makedirs("/a/b")
        for path in ("/a/b/kept", "/a/changed", "/removed", "/emptied", "/directory"):
            await volume.write_bytes(path, b"old")
        await anyio.sleep(5)
        assert len(await site.files()) == 5

        await volume.write_bytes("/a/changed", b"new")
        await volume.rename("/a", "/c")
        await volume.unlink("/removed")
        await (await volume.open("/emptied", "wb")).close()
        await volume.unlink("/directory")
        await volume.mkdir("/directory")
        await volume.write_bytes("/directory/file", b"inside")
        await anyio.sleep(5)

        assert await site.files() == {
            "c/b/kept": b"old",
            "c/changed": b"new",
            "emptied": b"",
            "directory/file": b"inside",
        }
        assert (await site.restored())[0] == await tree_of(volume)
        assert (await lag(volume)).in_sync


async def test_each_change_costs_expected_target_requests():
    site = Site(delay=1)
    async with site.open() as volume:
        await volume.write_bytes("/first", b"1")
        await anyio.sleep(5)

        async def requests(change):
            site.link.requests.clear()
            await change
            await anyio.sleep(200)
            return dict(site.link.requests)

        assert await requests(anyio.lowlevel.checkpoint()) == {}
        assert await requests(volume.write_bytes("/new", b"2")) == {"list": 1, "put": 1, "create": 2}
        assert await requests(volume.chmod("/new", 0o600)) == {"list": 1, "create": 2}
        assert await requests(volume.rename("/new", "/moved")) == {"list": 1, "copy": 1, "create": 4, "delete": 1}


async def test_edit_with_same_size_and_mtime_is_detected_after_restart():
    site = Site()
    async with site.open() as volume:
        await volume.write_bytes("/f", b"old")
        await anyio.sleep(10)
        await heal(volume)
    async with site.open() as volume:
        mtime = (await volume.stat("/f")).st_mtime_ns
        await volume.write_bytes("/f", b"new")
        await volume.utime("/f", ns=(mtime, mtime))
    async with site.open() as volume:
        await heal(volume)

    assert await site.files() == {"f": b"new"}


@pytest.mark.slow
async def test_change_log_overflow_triggers_full_scan(monkeypatch):
    monkeypatch.setattr(changes, "RECORDED_MAX", 5)
    site = Site(delay=1)
    async with site.open() as volume:
        await anyio.sleep(5)
        for number in range(450):
            await volume.write_bytes(f"/{number}", b"x")
        await anyio.sleep(5)
        assert len(await site.files()) == 450

        for number in range(449):
            await volume.unlink(f"/{number}")
        await anyio.sleep(5)
        assert await site.files() == {"449": b"x"}


async def test_excluded_paths_are_skipped_and_trashed_files_deleted():
    site = Site(delay=1, exclude="/.trashcan, *.tmp")
    async with site.open() as volume:
        await volume.makedirs("/d/.trashcan")
        await volume.mkdir("/.trashcan")
        for path in ("/f", "/d/x.tmp", "/d/.trashcan/kept"):
            await volume.write_bytes(path, b"x")
        await anyio.sleep(5)
        await volume.rename("/f", "/.trashcan/f")
        await anyio.sleep(5)

    assert await site.files() == {"d/.trashcan/kept": b"x"}


@pytest.mark.slow
async def test_index_is_compacted(monkeypatch):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 3)
    monkeypatch.setattr(store, "SEGMENT_BYTES", 500)
    site = Site()
    async with site.open() as volume:
        for number in range(20):
            await volume.write_bytes(f"/{number}", b"x")
            if number % 3 == 2:
                await volume.unlink(f"/{number - 1}")
            await heal(volume)
            assert (await site.restored())[0] == await tree_of(volume)

    assert not {segment_key(number) for number in range(20)} & set(await site.objects())


async def test_uploads_respect_rate_limit():
    site = Site(rate="1MB")
    async with site.open() as volume:
        await volume.write_bytes("/f", bytes(LARGE))
        began = anyio.current_time()
        await heal(volume)
        assert 3 <= anyio.current_time() - began < 4

        await volume.write_bytes("/f", b"x" * LARGE)
        began = anyio.current_time()
        await heal(volume, rate=1 << 19)
        assert 6 <= anyio.current_time() - began < 7


async def test_encryption_hides_contents_names_and_attributes(tmp_path, monkeypatch):
    monkeypatch.setattr(encryption, "SCRYPT_COST", 10)
    (tmp_path / "right").write_text("correct horse\n")
    (tmp_path / "wrong").write_text("battery staple\n")
    site = Site(passphrase_file=tmp_path / "right")
    async with site.open() as volume:
        await volume.write_bytes("/secret-name", b"secret contents")
        await heal(volume)
    stored = dict(site.bucket.objects)

    assert "secret" not in repr(stored)
    assert not any(metadata or data.startswith(b"\x1f\x8b") for data, metadata in stored.values())
    for other in (tmp_path / "wrong", tmp_path / "missing", None):
        async with site.open(passphrase_file=other) as volume:
            await volume.write_bytes("/new", b"x")
            assert (await volume.heal()).failed
            assert await codes(volume) == ["misconfigured"]
    assert site.bucket.objects == stored


# --- whole versions ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_constantly_changing_file_keeps_last_version_and_is_reported():
    site = Site(delay=1, max_lag=60)
    site.link.seconds = 0.5
    async with site.open() as volume:
        await volume.write_bytes("/db", b"0" * LARGE)
        await anyio.sleep(30)
        await volume.rename("/db", "/busy")
        async with volume.open("/busy", "r+b") as file:
            await file.pwrite(b"grown", LARGE)
            for _ in range(400):
                await file.pwrite(b"1", 0)
                await anyio.sleep(0.25)
            health = await volume.health()

            assert await site.files() == {"busy": b"0" * LARGE}
            assert (health.verdict, health.tree.lag.bytes) == ("degraded", LARGE + 5)
            assert any("/busy" in each.message for each in health.findings if each.code == "held-back")
        await anyio.sleep(400)

        assert await site.files() == {"busy": await volume.read_bytes("/busy")}
        assert (await volume.health()).findings == ()


@attrs.define(eq=False)
class SplitWrites(Translator):
    """Applies the second half of a write much later than the first, and leaves the mtime as it was."""

    async def writev(self, call, fd, data, offset, flags=0):
        if bytes(data) != b"new!":
            return await self.child.writev(call, fd, data, offset, flags)
        await self.child.writev(call, fd, data[:2], offset, flags)
        await anyio.sleep(100)
        reply = await self.child.writev(call, fd, data[2:], offset + 2, flags)
        return attrs.evolve(reply, count=4)


async def test_write_in_flight_is_not_sent_in_part():
    site = Site()
    async with site.open_over(SplitWrites("split", [Memory("m")])) as volume:
        await volume.write_bytes("/f", b"old?")
        await heal(volume)
        async with volume.open("/f", "r+b") as file, anyio.create_task_group() as tasks:
            tasks.start_soon(file.write, b"new!")
            await anyio.sleep(10)

            assert [item.path for item in (await volume.heal()).pending] == ["/f"]
            assert await site.files() == {"f": b"old?"}


# --- deletions --------------------------------------------------------------------------------------------------------


async def test_backlog_does_not_hold_deletions_back():
    site = Site(delay=1, rate="10KB")
    async with site.open() as volume:
        await volume.write_bytes("/old", b"x")
        await anyio.sleep(5)
        await volume.write_bytes("/large", bytes(LARGE))
        await anyio.sleep(5)
        await volume.unlink("/old")
        await volume.write_bytes("/small", b"y")
        await anyio.sleep(15)

        assert "old" not in await site.files()
        assert (await lag(volume)).bytes >= LARGE
        await anyio.sleep(200)
        assert await site.files() == {"small": b"y"}


async def test_stale_replica_neither_deletes_nor_rolls_back():
    site = Site()
    async with site.open() as volume:
        await volume.write_bytes("/changed", b"old")
        await volume.write_bytes("/replaced", b"a file")
        await heal(volume)
        volume.graph.node("b").crash()
        await anyio.sleep(1)
        await volume.write_bytes("/changed", b"newer")
        await volume.write_bytes("/added", b"only on a")
        await volume.heal()
    latest = await site.files()
    assert latest == {"changed": b"newer", "added": b"only on a", "replaced": b"a file"}

    b = Memory("b", store=site.disks[1])
    a = Client("a", remote_host="lost", remote_port=1, remote_subvolume="a")
    async with site.open_over(blame_mirror("mirror", [a, b])) as volume:
        assert await volume.read_bytes("/changed") == b"old"
        report = await volume.heal()

        assert {bytes(item.path) for item in report.pending} >= {b"/changed", b"/added"}
        assert await site.files() == latest
        assert not (await lag(volume)).in_sync


async def test_deletions_wait_until_every_replica_is_back_and_healed():
    site = Site(delay=1)
    async with site.open() as volume:
        await volume.write_bytes("/f", b"x")
        await anyio.sleep(5)
        volume.graph.node("b").crash()
        await volume.unlink("/f")
        await volume.write_bytes("/g", b"y")
        await anyio.sleep(100)
        assert await site.files() == {"f": b"x", "g": b"y"}
        assert "held-back" in await codes(volume)

        volume.graph.node("b").restart()
        await anyio.sleep(100)
        assert "f" in await site.files()

        await heal(volume)
        assert await site.files() == {"g": b"y"}


async def test_offline_disk_of_pool_deletes_nothing():
    site, disks = Site(delay=1, scan_interval=10), [Memory("a"), Memory("b")]
    async with site.open_over(Unify("pool", disks, namespace=Memory("names"), scheduler="rr")) as volume:
        for number in range(6):
            await volume.write_bytes(f"/{number}", b"x")
        await anyio.sleep(5)
        disks[0].crash()
        await anyio.sleep(100)

        assert len(await site.files()) == 6


@attrs.define(eq=False)
class BadListings(Translator):
    """Fails the listings of all directories but the root, or omits all their entries."""

    fault: str = ""

    async def readdirp(self, call, fd, size, offset):
        reply = await self.child.readdirp(call, fd, size, offset)
        if not self.fault or fd.gfid == volgraph.graph.ROOT_GFID:
            return reply
        if self.fault == "fails":
            raise fail(errno.EIO)
        return attrs.evolve(reply, entries=[], end=True)


@pytest.mark.parametrize("fault", ["fails", "omits"])
async def test_bad_listing_deletes_nothing(fault):
    site, disk = Site(), new_disks()[0]
    async with site.open_over(Memory("m", store=disk)) as volume:
        await volume.mkdir("/d")
        await volume.write_bytes("/d/f", b"x")
        await heal(volume)
    async with site.open_over(BadListings("bad", [Memory("m", store=disk)], fault)) as volume:
        await volume.write_bytes("/new", b"y")
        report = await volume.heal()

        assert await site.files() == {"d/f": b"x", "new": b"y"}
        assert fault == "omits" or (report.failed and not (await lag(volume)).in_sync)


async def test_directory_that_moves_during_scan_is_not_deleted():
    site = Site()
    slow = DelayGen("slow", [Memory("m")], delay_percentage=100, delay_duration=10**6, enable="readdirp")
    async with site.open_over(slow) as volume:
        await volume.makedirs("/z/moved")
        await volume.mkdir("/a")
        await volume.write_bytes("/z/moved/f", b"x")
        await heal(volume)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(volume.heal)
            await anyio.sleep(2.5)  # / and /a are listed, and /z is being listed
            await volume.rename("/z/moved", "/a/moved")

        assert await site.files() == {"a/moved/f": b"x"}


async def test_target_that_refuses_deletions_still_gets_uploads():
    async def refuse(keys):
        raise fail(errno.EACCES)

    site = Site()
    site.bucket.delete = refuse
    async with site.open() as volume:
        await volume.write_bytes("/old", b"x")
        await heal(volume)
        await volume.unlink("/old")
        await volume.write_bytes("/new", b"y")

        assert (await volume.heal()).failed
        assert await site.files() == {"old": b"x", "new": b"y"}


async def test_file_replaces_leftover_empty_directories_on_target():
    site = Site("volume")
    async with site.target_volume() as far:
        await far.makedirs("/f/left/over")
    async with site.open() as volume:
        await volume.write_bytes("/f", b"x")
        await heal(volume)

    assert await site.files() == {"f": b"x"}


async def test_foreign_objects_stay_and_damaged_ones_are_sent_again():
    site = Site()
    async with site.open() as volume:
        await volume.write_bytes("/damaged", b"right")
        await volume.write_bytes("/missing", b"right")
        await heal(volume)
        site.bucket.write("damaged", b"wrong")
        site.bucket.write("foreign", b"theirs")
        del site.bucket.objects["missing"]
        await heal(volume)

    assert await site.files() == {"damaged": b"right", "missing": b"right", "foreign": b"theirs"}


# --- ownership --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("has_files", [False, True])
async def test_target_owned_by_another_volume_is_refused(kind, has_files):
    site = Site(kind)
    async with site.open() as volume:
        await volume.write_bytes("/f", b"x")
        await heal(volume)
    before = await site.objects()

    async with site.open(new_disks(), delay=1) as other:
        if has_files:
            await other.write_bytes("/f", b"y")
        await anyio.sleep(100)
        assert (await other.heal()).failed
        health = await other.health()

    assert await site.objects() == before
    assert (health.verdict, health.findings[0].code) == ("degraded", "not-owner")
    assert any(each.line.startswith("volgraph restore") for each in health.commands)


async def test_target_with_foreign_files_is_not_claimed():
    site = Site()
    site.bucket.write("theirs", b"x")
    async with site.open() as volume:
        assert (await volume.heal()).failed

    assert await site.objects() == {"theirs": b"x"}


@both_kinds
async def test_restore_takes_over_target_and_fences_old_volume(kind):
    site = Site(kind)
    async with site.open(delay=1) as old:
        await old.write_bytes("/f", b"x")
        await anyio.sleep(5)
        async with site.open(new_disks()) as new:
            assert (await new.admin.restore()).took_over
            site.link.requests.clear()
            await heal(new)
            assert "put" not in site.link.requests

        await old.write_bytes("/f", b"from the old volume")
        await anyio.sleep(5)
        assert await site.files() == {"f": b"x"}
        assert await codes(old) == ["not-owner"]


async def test_target_that_changes_during_restore_is_not_taken_over():
    site = Site()
    async with site.open() as old, site.open(new_disks()) as new:
        await old.write_bytes("/f", b"x")
        await heal(old)
        get = site.bucket.get

        async def get_after_a_round(key, sink):
            if key == "f":
                await old.write_bytes("/late", b"y")
                await heal(old)
            return await get(key, sink)

        site.bucket.get = get_after_a_round
        report = await new.admin.restore()
        assert (report.missed, report.took_over) == (1, False)

        assert (await new.admin.restore()).took_over
        assert await new.read_bytes("/late") == b"y"


async def test_encrypted_target_without_its_index_is_not_taken_over(key_file):
    site = Site(key_file=key_file)
    async with site.open() as volume:
        await volume.write_bytes("/f", b"x")
        await heal(volume)
    for key in segment_copies(1):
        del site.bucket.objects[key]

    async with site.open(new_disks()) as new:
        report = await new.admin.restore()

    assert (report.missed, report.took_over) == (1, False)


@pytest.mark.slow
async def test_server_returning_with_empty_disk_deletes_nothing_on_target():
    site, network, disk = Site(delay=1), SimNetwork(1), new_disks()[0]

    def serving(store):
        server = Server("server", [Memory("brick", store=store)], listen_port=24007, auth={"brick": "*"})
        return Graph(server, simulated(1, "server", network))

    node = Client("brick", remote_host="server", remote_port=24007, remote_subvolume="brick")
    async with anyio.create_task_group() as tasks:

        async def serve():
            for each in (disk, new_disks()[0], disk):
                async with serving(each):
                    await anyio.sleep(1000)

        tasks.start_soon(serve)
        await anyio.sleep(1)
        async with volgraph.open(site.follow(node), seams=simulated(1, "client", network)) as volume:
            await volume.write_bytes("/f", b"x")
            await anyio.sleep(1500)
            assert (await volume.listdir("/"), await site.files()) == ([], {"f": b"x"})
            assert "not-owner" in await codes(volume)

            await anyio.sleep(1000)
            assert (await codes(volume), await site.files()) == ([], {"f": b"x"})


async def test_target_ownership_survives_replacing_every_disk():
    site = Site()
    async with site.open() as volume:
        await heal(volume)
    a, b = site.disks[0], new_disks()[1]
    async with site.open((a, b)) as volume:
        await heal(volume, accept="b")
    async with site.open((new_disks()[0], b)) as volume:
        await heal(volume, accept="a")
        await volume.write_bytes("/f", b"x")
        await heal(volume)

    assert await site.files() == {"f": b"x"}


@pytest.mark.slow
async def test_two_followers_of_one_server_converge_and_go_idle():
    site, network = Site(delay=1), SimNetwork(1)
    server = Server("server", [Memory("brick")], listen_port=24007, auth={"brick": "*"})

    def client(host):
        node = Client("brick", remote_host="server", remote_port=24007, remote_subvolume="brick")
        return volgraph.open(site.follow(node), seams=simulated(1, host, network))

    async with Graph(server, simulated(1, "server", network)), client("one") as one, client("two") as two:
        for number in range(5):
            await (one, two)[number % 2].write_bytes(f"/{number}", b"x")
            await anyio.sleep(3)
        await two.unlink("/0")
        await anyio.sleep(100)
        assert sorted(await site.files()) == ["1", "2", "3", "4"]

        site.link.requests.clear()
        sent = network.bytes_sent.total()
        await anyio.sleep(100)
        assert (await lag(one)).in_sync
        assert (await lag(two)).in_sync
        assert not site.link.requests
        assert network.bytes_sent.total() - sent < 20_000


# --- an offline target, and status ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("freezes_after", [0, 1.3])
async def test_silent_server_delays_neither_start_nor_writes_nor_stop(freezes_after):
    network = SimNetwork(1, delay=(0.03, 0.03))
    server = Server("server", [Memory("brick")], listen_port=24007, auth={"brick": "*"})
    far = Client("far", remote_host="server", remote_port=24007, remote_subvolume="brick")
    async with Graph(server, simulated(1, "server", network)):
        began = anyio.current_time()
        top = Follow("offsite", [Memory("m")], target=far, delay=0.01)
        async with volgraph.open(top, seams=simulated(1, "client", network)) as volume:
            await volume.write_bytes("/f", bytes(8 * LARGE))
            await anyio.sleep(freezes_after)
            network.partition("client", "server")
            await volume.write_bytes("/g", b"x")
            await anyio.sleep(2)
            assert (await volume.health()).verdict == "healthy"

        assert anyio.current_time() - began < freezes_after + 2.1


async def test_target_outage_backs_off_retries_and_degrades_volume():
    site = Site(delay=1, max_lag=600)
    async with site.open() as volume:
        await anyio.sleep(5)
        site.link.cut()
        await volume.write_bytes("/f", bytes(1000))
        await anyio.sleep(500)
        health = Health.from_json(json.loads(json.dumps((await volume.health()).as_json())))

        assert (health.verdict, health.tree.lag.bytes, round(health.tree.lag.seconds)) == ("healthy", 1000, 500)
        assert site.link.requests.total() < 10
        assert 'volgraph_lag_bytes{node="offsite",type="FollowToFake"} 1000\n' in metrics(health)
        assert "9 min and 1000 B behind" in str(health)

        await anyio.sleep(200)
        assert await codes(volume) == ["lagging", "not-sent"]

        site.link.restore()
        await anyio.sleep(310)
        assert (await volume.health()).findings == ()
        assert await site.files() == {"f": bytes(1000)}


async def test_lag_is_known_after_restart_without_contacting_target():
    site = Site()

    async def lag_after(step):
        async with site.open() as volume:
            await step(volume)
        site.link.requests.clear()
        await anyio.sleep(10)
        async with site.open() as volume:
            found = await lag(volume)
        assert not site.link.requests
        return found.in_sync, found.bytes, found.seconds >= 10

    assert await lag_after(lambda volume: volume.write_bytes("/f", b"12345")) == (False, 5, True)
    assert await lag_after(heal) == (True, 0, False)
    site.link.cut()
    assert await lag_after(lambda volume: volume.heal()) == (False, 0, True)
    site.link.restore()
    assert await lag_after(heal) == (True, 0, False)
    assert await lag_after(lambda volume: volume.unlink("/f")) == (False, 0, True)


async def test_changed_options_put_target_out_of_sync(key_file):
    site = Site()
    async with site.open(exclude="/f") as volume:
        await volume.write_bytes("/f", b"x")
        await heal(volume)

    for options, in_sync in ({"exclude": "/f"}, True), ({}, False), ({"exclude": "/f", "key_file": key_file}, False):
        async with site.open(**options) as volume:
            assert (await lag(volume)).in_sync is in_sync


async def test_heal_shows_its_progress():
    site = Site(rate="1MB")
    async with site.open() as volume, anyio.create_task_group() as tasks:
        await volume.write_bytes("/f", bytes(LARGE))
        tasks.start_soon(volume.heal)
        await until(lambda: volume.status().progress and volume.status().progress.bytes)

        assert (await volume.health()).verdict == "healing"


# --- restore ----------------------------------------------------------------------------------------------------------


async def test_restore_keeps_existing_files_without_overwrite():
    site = Site()
    async with site.open() as volume:
        await volume.makedirs("/a/b")
        for path in ("/a/b/lost", "/a/b/edited", "/a/b/same", "/a/bb"):
            await volume.write_bytes(path, b"old")
        await heal(volume)
        await volume.unlink("/a/b/lost")
        await volume.unlink("/a/bb")
        await volume.write_bytes("/a/b/edited", b"new")

        report = await volume.admin.restore("/a/b")
        assert [(note.outcome, note.path) for note in report.notes] == [("exists", b"/a/b/edited")]
        assert contents_of(await tree_of(volume)) == {"/a/b/lost": b"old", "/a/b/edited": b"new", "/a/b/same": b"old"}

        assert (await volume.admin.restore("/a/b/edited", overwrite=True)).restored == 1
        assert await volume.read_bytes("/a/b/edited") == b"old"
        with pytest.raises(FileNotFoundError):
            await volume.admin.restore("/never")


async def test_restore_keeps_existing_directory_modes_without_overwrite():
    async def modes():
        return [stat.S_IMODE((await volume.stat(path)).st_mode) for path in ("/", "/private")]

    async with Site().open() as volume:
        await volume.mkdir("/private")
        await heal(volume)
        before = await modes()
        for path in ("/", "/private"):
            await volume.chmod(path, 0o700)

        await volume.admin.restore()
        assert await modes() == [0o700, 0o700]

        await volume.admin.restore(overwrite=True)
        assert await modes() == before


@pytest.mark.slow
async def test_partial_then_full_restore_equals_volume():
    site = Site()
    async with site.open() as volume:
        await populate(volume)
        await heal(volume)
        expected = await tree_of(volume)

    async with site.open(new_disks()) as volume:
        await anyio.sleep(10)
        await volume.admin.restore("/docs/nothing")
        await volume.admin.restore()
        assert await tree_of(volume) == expected


@pytest.mark.slow
async def test_interrupted_restore_resumes_and_only_then_takes_over():
    site = Site("volume")
    async with site.open() as volume:
        await populate(volume)
        await heal(volume)
        expected = await tree_of(volume)
    site.link.restore()
    await site.restored()
    site.link.cut(site.link.requests.total() - 10)

    async with site.open(new_disks()) as volume:
        with pytest.raises(OSError, match="not connected"):
            await volume.admin.restore()
        site.link.restore()
        assert (await volume.heal()).failed

        report = await volume.admin.restore()
        assert (report.took_over, report.missed) == (True, 0)
        assert await tree_of(volume) == expected


def segment_copies(number):
    return segment_key(number), segment_key(number).replace("index", "copy-index")


def segment_key(number):
    return f".volgraph/meta/index-{number:012}"


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize(
    "damage", [b"junk", b"", gzip.compress(bytes(20 << 20)), None], ids=["junk", "empty", "bomb", "gone"]
)
async def test_damaged_index_segment_affects_only_its_own_entries(damage, encrypted, key_file):
    site = Site(key_file=key_file if encrypted else None)
    async with site.open() as volume:
        for name in "abc":
            await volume.mkdir(f"/{name}")
            await volume.write_bytes(f"/{name}/f", name.encode())
            await anyio.sleep(5)
            await heal(volume)
        for key in segment_copies(2):
            site.bucket.objects.pop(key) if damage is None else site.bucket.write(key, damage)

        async with site.open(new_disks()) as new:
            report = await new.admin.restore()
            assert (report.missed, report.took_over) == (1 + encrypted, False)
            assert sorted(contents_of(await tree_of(new))) == ["/a/f", *["/b/f"] * (not encrypted), "/c/f"]

        await heal(volume)
        tree, report = await site.restored()
        assert (tree, report.notes) == (await tree_of(volume), [])


@pytest.mark.parametrize("encrypted", [False, True])
async def test_damaged_object_is_not_restored(encrypted, key_file):
    site = Site("volume", key_file=key_file if encrypted else None)
    async with site.open() as volume:
        await volume.write_bytes("/f", b"x" * 100)
        await heal(volume)
    (key,) = await site.files()
    async with site.target_volume() as far:
        mtime = (await far.stat(key)).st_mtime_ns
        async with far.open(key, "r+b") as file:
            await file.pwrite(b"rot", 50)
        await far.utime(key, ns=(mtime, mtime))

    tree, report = await site.restored()

    assert list(tree) == ["/"]
    assert [(note.outcome, note.path) for note in report.notes] == [("failed", b"/f")]


async def test_hostile_index_cannot_write_outside_requested_tree():
    site = Site()
    async with site.open() as volume:
        await volume.mkdir("/in")
        await volume.write_bytes("/in/good", b"x")
        await heal(volume)
    lines = gzip.decompress(site.bucket.files()[segment_key(1)]).splitlines()
    good = next(row for row in map(json.loads, lines) if row.get("path") == "in/good")
    site.bucket.write(other := ".volgraph/other/00/" + "0" * 30, b"x")
    file = {**good, "key": other, "gfid": "1" * 32}
    plain = {key: good[key] for key in ("uid", "gid", "mtime", "seen")} | {"gfid": "2" * 32}
    rows = [
        *({**file, "path": path} for path in ("in/../out/f", "/out/f", "in//f", "in/.", "in/a\0b", "in/" + "x" * 300)),
        {**plain, "path": "in/symlink", "mode": stat.S_IFLNK | 0o777, "target": "/out"},
        {**file, "path": "in/symlink/f"},
        {**plain, "path": "in/planted", "mode": stat.S_IFDIR | 0o777},
        {**file, "path": "in/planted/f"},
        {**file, "path": "in/owner", "key": ".volgraph/meta/owner"},
        {**file, "path": "in/xattr", "xattrs": {"trusted.gfid": "00"}},
        *({**file, "path": "in/type", name: value} for name in file for value in (None, -1.5, [[]], 1 << 200)),
        {**file, "path": ""},
    ]
    text = [json.dumps(each) for each in ({"number": 2, "base": 1, "snapshot": 0}, *rows, [], 7)] + ["[" * 100_000]
    site.bucket.write(segment_key(2), gzip.compress("\n".join(text).encode()))

    async with site.open(new_disks()) as volume:
        await volume.mkdir("/out")
        await volume.mkdir("/in")
        await volume.symlink("/out", "/in/planted")
        outside = await tree_of(volume)
        report = await volume.admin.restore("/in")
        tree = await tree_of(volume)

    assert sorted(tree) == ["/", "/in", "/in/good", "/in/planted", "/in/symlink", "/out"]
    assert tree["/out"] == outside["/out"]
    assert report.missed


# --- specs and credentials --------------------------------------------------------------------------------------------


def spec(*options):
    bricks = "".join(f"volume {name}\n type storage/memory\nend-volume\n" for name in ("far", "near"))
    lines = "".join(f" option {each}\n" for each in options)
    return volgraph.parse(f"{bricks}volume offsite\n type features/follow\n{lines} subvolumes near\nend-volume\n")


@pytest.mark.parametrize(
    "options",
    [
        (),
        ("target near",),
        ("target far", "url s3://bucket"),
        ("target far", "region here"),
        ("url ftp://bucket",),
        ("url s3://key:secret@bucket",),
        ("url s3://bucket/a/../b",),
        ("url s3://bucket", "endpoint localhost"),
        ("target far", "key-file /a", "passphrase-file /b"),
    ],
)
def test_invalid_spec_is_refused_with_location_and_hint(options):
    with pytest.raises(SpecError) as raised:
        volgraph.link(spec(*options))

    assert all(problem.position and problem.hint for problem in raised.value.problems)


def test_without_obstore_only_a_url_is_refused(monkeypatch):
    monkeypatch.setattr("volgraph.translators.features.follow.follow.find_spec", lambda name: None)

    assert volgraph.link(spec("target far")).warnings == []
    with pytest.raises(SpecError, match="pip install obstore"):
        volgraph.link(spec("url s3://bucket"))


@pytest.fixture
def stores(monkeypatch):
    """The credentials of each attempt to construct a store. No store is constructed."""
    attempts = []

    def open_store(settings, credentials, timeout, retries):
        attempts.append(credentials)
        raise ValueError(f"cannot log in with {list(credentials.values())}")

    monkeypatch.setattr(bucket, "open_store", open_store)
    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "AZURE_"))]:
        monkeypatch.delenv(name)
    return attempts


async def health_after_a_round(url, **options):
    top = Follow("offsite", [Memory("m")], url=url, delay=NEVER, **options)
    async with volgraph.open(top, seams=simulated(1)) as volume:
        assert (await volume.heal()).failed
        return await volume.health()


@pytest.mark.parametrize("url", ["s3://bucket", "gs://bucket", "az://container"])
async def test_missing_credentials_prevent_connecting_unless_instance_credentials_are_enabled(url, stores, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "half a login")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "half a login")

    assert (await health_after_a_round(url)).verdict == "degraded"
    assert stores == []

    await health_after_a_round(url, instance_credentials=True)
    assert len(stores) == 1


@pytest.mark.parametrize(
    "text",
    [
        "AWS_ACCESS_KEY_ID=the-id\nAWS_SECRET_ACCESS_KEY=the=secret\n",
        "\ufeffexport AWS_ACCESS_KEY_ID='the-id'\r\n# a comment\r\nexport AWS_SECRET_ACCESS_KEY=\"the=secret\" \r\n",
        "[default]\naws_access_key_id = the-id\naws_secret_access_key = the=secret\n[other]\naws_access_key_id = no\n",
    ],
)
async def test_credentials_are_read_from_a_file_and_never_shown(text, stores, tmp_path, caplog):
    (tmp_path / "credentials").write_bytes(text.encode())

    health = await health_after_a_round("s3://bucket", credentials_file=tmp_path / "credentials")

    assert stores == [{"access_key_id": "the-id", "secret_access_key": "the=secret"}]
    shown = json.dumps(health.as_json()) + caplog.text
    assert "cannot log in" in shown
    assert "the-id" not in shown
    assert "the=secret" not in shown
