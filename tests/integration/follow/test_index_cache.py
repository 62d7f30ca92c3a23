"""The local cache of an off-site index saves parsing, and changes no result."""

import errno
import os
import random
import stat
import zlib
from contextlib import closing

import anyio
import pytest

import volgraph
from tests.support.follow import NEVER, Site, contents_of, populate
from volgraph.graph import Seams, fail
from volgraph.testing.runtime.network import Inline, simulated
from volgraph.translators import Cipher, Follow, Memory
from volgraph.translators.common.encryption import Key, new_key_file
from volgraph.translators.features.follow import cache, catalog, follow, store
from volgraph.translators.features.follow.cache import IndexCache, Unusable
from volgraph.translators.features.follow.target import Archived
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio
virtual_time = pytest.mark.virtual_time
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

FILES = {f"/secret-{number}": b"%d" % number for number in range(5)}
FIRST, FIRST_COPY = f"{store.META}index-{1:012}", f"{store.COPY}index-{1:012}"


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(store, "UNCACHED_ROWS_MAX", 0)
    monkeypatch.setattr(cache, "FREE_BYTES_MIN", 0)
    monkeypatch.setattr(catalog, "PAGE_ROWS", 4)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """The cache directory, also of simulated volumes."""
    monkeypatch.setattr(follow, "cache_directory", lambda seams: tmp_path / "caches/offsite")
    return tmp_path / "caches/offsite"


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_bytes(new_key_file())
    return str(tmp_path / "key")


@pytest.fixture
def parsed(monkeypatch):
    """The path of each row that is parsed."""
    paths, decode = [], store._decode_row
    monkeypatch.setattr(store, "_decode_row", lambda fields: paths.append(fields["path"]) or decode(fields))
    return paths


def opened(site):
    return site.open_over(Memory("m", store=site.disks[0]))


async def send(site, files=()):
    """Write files and run a round, like a new process."""
    async with opened(site) as volume:
        for path in files:
            await volume.write_bytes(path, files[path])
        await anyio.sleep(5)
        assert (await volume.heal()).clean


async def cached(site, parsed):
    await send(site, FILES)
    await send(site)
    parsed.clear()
    return site


async def restored(site):
    tree, report = await site.restored()
    assert report.notes == []
    return contents_of(tree)


async def loaded(site, directory):
    """Return everything that a load leaves behind."""
    with closing(catalog.Catalog()) as tables:
        index_cache = directory and IndexCache(directory, "target", Inline())
        index = store.Store(site.bucket, "target", tables, simulated(0), None, 1, index_cache)
        await index.read_owner()
        await index.load(both_copies=True)
        names = [name for (name,) in tables.run("SELECT name FROM sqlite_master WHERE type = 'table'")]
        found = {name: tables.run(f"SELECT * FROM {name}").fetchall() for name in names}
        found["unlisted"] = set(found["unlisted"])
        for part in (index, index.history, tables):
            values = {name: getattr(part, name) for name in dir(part) if not name.startswith("__")}
            found |= {name: value for name, value in values.items() if isinstance(value, int | str | tuple | dict)}
        return found


# --- what is parsed ---------------------------------------------------------------------------------------------------


@virtual_time
@pytest.mark.parametrize("kind", ["bucket", "volume"])
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_each_segment_is_parsed_once(kind, is_encrypted, key_file, directory, parsed):
    site = await cached(Site(kind, key_file=key_file if is_encrypted else None), parsed)

    await send(site, {"/new": b"new"})
    assert parsed == []

    await send(site)
    assert set(parsed) == {"", "new"}

    parsed.clear()
    assert await restored(site) == FILES | {"/new": b"new"}
    assert parsed == []


@pytest.mark.both_loops
async def test_real_volume_uses_a_private_file_in_the_users_cache_directory(tmp_path, monkeypatch, parsed):
    monkeypatch.delenv("VOLGRAPH_CACHE_DIR", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    near, far = MemoryStore(), MemoryStore()
    for name in "abc":
        top = Follow("offsite", [Memory("m", store=near)], target=Memory("far", store=far), delay=NEVER)
        async with volgraph.open(top) as volume:
            await volume.write_bytes(f"/{name}", b"data")
            assert (await volume.heal()).clean
            await volume.admin.restore_points()
            parsed.clear()
            await volume.admin.restore_points()
            assert parsed == []

    (file,) = (tmp_path / "volgraph/offsite").iterdir()
    assert [stat.S_IMODE(each.stat().st_mode) for each in (file, file.parent)] == [0o600, 0o700]


def test_simulation_and_empty_variable_have_no_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("VOLGRAPH_CACHE_DIR", str(tmp_path))
    assert cache.cache_directory(Seams()) == tmp_path / "offsite"
    assert cache.cache_directory(simulated(0)) is None

    monkeypatch.setenv("VOLGRAPH_CACHE_DIR", "")
    assert cache.cache_directory(Seams()) is None


@virtual_time
async def test_scrub_and_check_parse_everything(directory, parsed):
    async with opened(await cached(Site(), parsed)) as volume:
        await volume.admin.restore(check=True)
        assert "secret-0" in parsed

        parsed.clear()
        await volume.admin.heal(verify=True)
        assert "secret-0" in parsed


@virtual_time
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))])
async def test_cached_load_equals_full_load_while_another_writer_changes_the_target(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 8)
    site, dice = Site(keep="3h"), random.Random(seed)
    async with opened(site) as volume:
        await populate(volume)
    for _ in range(15):
        await send(site, {dice.choice(["/a", "/b"]): dice.randbytes(3)})
        await anyio.sleep(dice.choice([1, 1, 4000]))
        objects = site.bucket.objects
        objects[f"{store.OTHER}00/{dice.getrandbits(120):030x}"] = b"stray", {}
        hidden = objects.pop(key := dice.choice(sorted(objects)))
        assert await loaded(site, tmp_path / "cache") == await loaded(site, None)
        objects[key] = hidden
        assert await loaded(site, tmp_path / "cache") == await loaded(site, None)
    assert any((tmp_path / "cache").iterdir())


# --- faults of the target ---------------------------------------------------------------------------------------------


@virtual_time
@pytest.mark.parametrize("keys", [[FIRST], [FIRST_COPY], [FIRST, FIRST_COPY]], ids=["first", "second", "both"])
@pytest.mark.parametrize("fault", ["rotten", "missing", "archived", "unreadable"])
async def test_damaged_segment_is_found_despite_the_cache(fault, keys, tmp_path, monkeypatch):
    site = Site()
    await send(site, FILES)
    await send(site, {"/new": b"new"})
    await loaded(site, tmp_path / "cache")
    get = site.bucket.get

    async def faulty_get(key, sink):  # the etag stays
        if key not in keys:
            return await get(key, sink)
        if fault == "rotten":
            return await sink(site.bucket.objects[key][0][:-1] + b"?")
        raise Archived() if fault == "archived" else fail(errno.EBADMSG)

    monkeypatch.setattr(site.bucket, "get", faulty_get)
    for key in keys if fault == "missing" else ():
        del site.bucket.objects[key]

    for _ in range(2):
        found = await loaded(site, tmp_path / "cache")
        assert list(found["damage"] or found["bad_copies"]) == keys[:1]
        assert found == await loaded(site, None)


@virtual_time
async def test_index_with_invalid_rows_is_not_cached(tmp_path):
    await send(site := Site(), FILES)
    text = zlib.decompress(site.bucket.objects[FIRST][0], wbits=31) + b'{"path":".."}\n'
    for key in (FIRST, FIRST_COPY):
        site.bucket.write(key, zlib.compress(text, wbits=31))

    for _ in range(2):
        assert FIRST in (await loaded(site, tmp_path / "cache"))["damage"]


@virtual_time
async def test_rolled_back_or_diverged_target_is_read_again(directory, parsed):
    site = await cached(Site(), parsed)
    earlier = dict(site.bucket.objects)
    await send(site, {"/new": b"one"})
    await send(site)
    (file,) = directory.iterdir()
    outdated, site.bucket.objects = file.read_bytes(), earlier
    assert await restored(site) == FILES

    await send(site, {"/new": b"other"})
    file.write_bytes(outdated)
    assert await restored(site) == FILES | {"/new": b"other"}


# --- faults of the cache ----------------------------------------------------------------------------------------------


def replace_with_fifo(file):
    file.unlink()
    os.mkfifo(file, 0o600)


@virtual_time
@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param(lambda file: file.write_bytes(file.read_bytes()[:-1]), id="truncated"),
        pytest.param(lambda file: file.write_bytes(file.read_bytes().replace(b"cache 1", b"cache 2")), id="version"),
        pytest.param(lambda file: file.chmod(0o640), id="mode"),
        pytest.param(lambda file: os.chown(file, 1234, -1), id="owner", marks=as_root),
        pytest.param(lambda file: file.symlink_to(file.rename(file.with_name("moved"))), id="symlink"),
        pytest.param(lambda file: file.rename(file.with_suffix(".crashed.tmp")), id="unpublished"),
        pytest.param(replace_with_fifo, id="fifo"),
    ],
)
async def test_doubtful_cache_is_replaced(spoil, tmp_path, parsed):
    site, directory = Site(), tmp_path / "cache"
    await send(site, FILES)
    await send(site, {"/secret-0": b"changed"})
    expected = await loaded(site, directory)
    spoil(*directory.iterdir())

    for is_parsed in (True, False):
        parsed.clear()
        assert await loaded(site, directory) == expected
        assert bool(parsed) == is_parsed
    assert list(directory.glob("*.tmp")) == []


@virtual_time
async def test_nothing_remains_of_a_cache_whose_end_is_damaged(tmp_path, monkeypatch):
    await send(site := Site(), FILES)
    monkeypatch.setattr(catalog.Catalog, "export_index", lambda self: [("states", [(1, 0, 1, 1, None, 0)])])
    expected = await loaded(site, tmp_path / "cache")
    (file,) = (tmp_path / "cache").iterdir()
    file.write_bytes(file.read_bytes()[:-1])

    assert await loaded(site, tmp_path / "cache") == expected


@virtual_time
@pytest.mark.parametrize(
    "fault", ["file", "shared", "full", "too large", "read-only", pytest.param("foreign home", marks=as_root)]
)
async def test_unusable_directory_causes_no_error_and_gets_no_file(fault, directory, parsed, monkeypatch):
    def refuse(*args):
        raise fail(errno.EROFS)

    directory.parent.mkdir()
    match fault:
        case "file":
            directory.touch()
        case "shared":
            directory.mkdir()
            directory.chmod(0o777)
        case "full":
            monkeypatch.setattr(cache, "FREE_BYTES_MIN", 1 << 70)
        case "too large":
            monkeypatch.setattr(cache, "TOTAL_BYTES_MAX", 500)
        case "read-only":
            monkeypatch.setattr(cache.tempfile, "mkstemp", refuse)
        case "foreign home":
            os.chown(directory.parent, 1234, -1)

    assert await restored(await cached(Site(), parsed)) == FILES
    assert list(directory.glob("*")) == []


async def values_in(index_cache, key=None):
    values = []
    with index_cache.reading("owner", key) as read:
        while value := await read():
            values.append(value)
    return values


async def test_every_truncation_and_changed_byte_is_detected(tmp_path):
    index_cache, values = IndexCache(tmp_path / "cache", "target", Inline()), [[b"\xff", "ä"], [1 << 62, None]]
    await index_cache.write("owner", None, values)
    assert await values_in(index_cache) == values
    (file,) = index_cache.directory.iterdir()
    data = file.read_bytes()

    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            file.write_bytes(damaged)
            with pytest.raises(Unusable):
                await values_in(index_cache)


@pytest.mark.both_loops
async def test_concurrent_writers_leave_one_whole_cache(tmp_path):
    index_cache = IndexCache(tmp_path / "cache", "target", Seams().blocking)
    async with anyio.create_task_group() as group:
        for name in "ab":
            group.start_soon(index_cache.write, "owner", None, name * 20)

    assert await values_in(index_cache) in (["a"] * 20, ["b"] * 20)
    assert len(list(index_cache.directory.iterdir())) == 1


async def test_old_and_least_recently_used_caches_are_evicted(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "TOTAL_BYTES_MAX", 1000)
    (directory := tmp_path / "cache").mkdir(0o700)

    def add(name, size, days):
        (path := directory / name).write_bytes(bytes(size))
        os.utime(path, (0, path.stat().st_mtime - days * 86400))
        return path

    kept = add("a" * 32 + ".index", 500, 1), add("not-a-cache", 2000, 99)
    for size, days in ((1, 31), (450, 2)):
        evicted = add("b" * 32 + ".index", size, days)
        await IndexCache(directory, "target", Inline()).write("owner", None, ["value"])
        assert [path.exists() for path in (*kept, evicted)] == [True, True, False]


# --- encryption -------------------------------------------------------------------------------------------------------


@virtual_time
async def test_cache_of_encrypted_copy_reveals_no_name(key_file, directory, parsed, monkeypatch):
    monkeypatch.setattr(cache.zlib, "compress", lambda data, level: data)
    for key in (key_file, None):
        await cached(Site(key_file=key), parsed)
        stored = b"".join(file.read_bytes() for file in directory.iterdir())
        assert stored
        assert (b"secret" in stored or b"secret".hex().encode() in stored) == (key is None)


@pytest.mark.parametrize(("written", "read"), [(b"a", b"b"), (b"a", None), (None, b"a")])
async def test_cache_of_another_key_is_unusable(written, read, tmp_path):
    index_cache = IndexCache(tmp_path / "cache", "target", Inline())
    await index_cache.write("owner", written and Key(written * 32), ["value"])

    with pytest.raises(Unusable):
        await values_in(index_cache, read and Key(read * 32))


@virtual_time
@pytest.mark.parametrize("encrypted", ["near", "far"])
async def test_copy_without_key_has_no_cache_beside_a_cipher(encrypted, key_file, directory):
    nodes = {name: Memory(name) for name in ("near", "far")}
    nodes[encrypted] = Cipher("cipher", [nodes[encrypted]], key_file=key_file)
    top = Follow("offsite", [nodes["near"]], target=nodes["far"], delay=NEVER)
    async with volgraph.open(top, seams=simulated(0)) as volume:
        await volume.write_bytes("/f", b"data")
        for _ in range(2):
            assert (await volume.heal()).clean

    assert not directory.exists()
