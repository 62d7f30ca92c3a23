"""A strict mirror over bad sectors and block transforms: damage on some copies or on all, and power loss."""

import errno
import os
import random
import shutil
import zlib
from contextlib import nullcontext
from functools import partial
from itertools import product

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.cluster.damaged_blocks import TEXT, BadSectors, mirror_of
from tests.support.mirrors import recommended_lines
from volgraph.graph import ROOT_GFID, Call, Loc, Translator, XattropKind, fail
from volgraph.graph.xdata import CONTENT_KEY
from volgraph.testing import check_conformance
from volgraph.testing.conformance import contracts
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Cipher, Memory
from volgraph.translators.base import BlockTransform, Files
from volgraph.translators.cluster.afr.strict.holds import DIRTY_KEY, ONE
from volgraph.translators.common.encryption import Key
from volgraph.translators.storage.strict.parking import RECORD_KEY

KEY = Key(b"\x11" * 32)
LARGE = random.Random(1).randbytes(600_000)
PLACES = ("local", "client", "server")


def raises(code=errno.EBADMSG):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


@pytest.fixture
def cipher(tmp_path):
    (tmp_path / "key").write_text("11" * 32)
    return partial(Cipher, key_file=str(tmp_path / "key"))


@attrs.define(eq=False)
class Checksum(BlockTransform):
    """Its blocks straddle those of a heal."""

    block_size, overhead = 1000, 4

    def encode(self, header, index, data):
        return data + zlib.crc32(data, 1).to_bytes(4)

    def decode(self, header, index, stored):
        if stored != self.encode(header, index, stored[:-4]):
            raise fail(errno.EBADMSG)
        return stored[:-4]


def virtual(test):
    return pytest.mark.anyio(pytest.mark.virtual_time(test))


# --- bad sectors ------------------------------------------------------------------------------------------------------


@virtual
@pytest.mark.parametrize("bad", [{"a": 5}, {"c": 300_000}, {"a": 5, "b": 5}, {"a": 5, "b": 5000, "c": 9000}], ids=str)
async def test_scrub_rewrites_unreadable_blocks_of_current_copies(bad):
    async with mirror_of(BadSectors, data=LARGE) as m:
        before = (await m.vol.stat("/f")).st_mtime_ns
        for name, offset in bad.items():
            m.layers[name].bad = {offset}
        report = await m.assert_healed(LARGE, verify=True)
        assert [item.blamed for item in report.healed] == [tuple(bad)]
        assert (await m.vol.stat("/f")).st_mtime_ns == before


@virtual
@pytest.mark.parametrize("name", "ac", ids=["source", "sink"])
async def test_heal_of_stale_copy_rewrites_unreadable_block(name):
    async with mirror_of(BadSectors, data=LARGE) as m:
        await m.write(b"new", without="c")
        m.layers[name].bad = {300_000}
        await m.assert_healed(b"new" + LARGE[3:])


@virtual
async def test_block_that_cannot_be_read_back_is_reported():
    async with mirror_of(BadSectors) as m:
        m.layers["a"].bad, m.layers["a"].remaps = {5}, False
        assert [item.errors for item in (await m.vol.heal(verify=True)).failed] == [(("a", errno.EIO),)]
        assert (await m.vol.read_bytes("/f"), await m.verdict()) == (TEXT, "degraded")


@virtual
async def test_block_is_never_taken_from_a_stale_copy():
    async with mirror_of(BadSectors) as m:
        await m.write(b"new", without="c")
        m.layers["a"].bad = m.layers["b"].bad = {0}
        assert (await m.vol.heal()).failed
        assert (await m.vol.heal(verify=True)).failed
        with raises(errno.EIO):
            await m.vol.read_bytes("/f")
        m.layers["b"].bad = set()
        await m.assert_healed(b"new" + TEXT[3:])


@virtual
async def test_sole_source_with_bad_sector_can_be_overwritten():
    async with mirror_of(BadSectors) as m:
        await m.write(b"new", len(TEXT), without="c")
        m.layers["a"].bad = {0}
        m.bricks["b"].crash()
        await m.vol.write_bytes("/f", b"again")
        m.bricks["b"].restart()
        await anyio.sleep(10)
        await m.assert_healed(b"again")


@virtual
async def test_unreadable_block_is_not_rewritten_from_copies_that_differ():
    async with mirror_of(BadSectors) as m:
        await m.flip("a", 7)
        m.layers["b"].bad = {5}
        assert not (await m.vol.heal()).healed
        assert (await m.vol.heal(verify=True)).split_brain
        assert [m.bricks[name].image()["/f"].content == TEXT for name in "abc"] == [False, True, True]


@virtual
async def test_lookup_of_a_file_that_cannot_be_recovered_has_no_contents():
    """The copies of an interrupted write differ, and no disk has space for a recovery."""

    def refuse_records(xattrop, call, loc, kind, values):
        if RECORD_KEY in values:
            raise fail(errno.ENOSPC)
        return xattrop(call, loc, kind, values)

    async with mirror_of(Translator) as m:
        top, internal = m.vol.graph.top, Call(pid=-6)
        gfid = (await Files(top).iatt("/f")).gfid
        for offset, (name, brick) in enumerate(m.bricks.items()):
            await brick.xattrop(internal, Loc(gfid), XattropKind.GET_AND_SET, {DIRTY_KEY: ONE})
            await m.flip(name, offset)
            m.layers[name].xattrop = partial(refuse_records, m.layers[name].xattrop)

        found = await top.lookup(Call(xdata={CONTENT_KEY: len(TEXT)}), Loc(parent=ROOT_GFID, name=b"f"))

        assert found.iatt.size == len(TEXT)
        assert CONTENT_KEY not in (found.xdata or {})


# --- transforms -------------------------------------------------------------------------------------------------------


@virtual
@pytest.mark.parametrize("place", nightly_except(PLACES, ci=["client", "server"]))
async def test_damaged_block_or_header_is_read_elsewhere_and_repaired(cipher, place):
    async with mirror_of(cipher, place) as m:
        for names, offset in product(["a", "ab"], [0, 20, 5000]):  # the magic, the salt and a block
            for name in names:
                await m.flip(name, offset)
            assert await m.vol.read_bytes("/f") == TEXT
            assert (await m.assert_healed(TEXT, path="/f", verify=True)).healed


@virtual
@pytest.mark.parametrize("offset", [0, 5000])
@pytest.mark.parametrize("name", "ac", ids=["source", "sink"])
async def test_heal_after_outage_repairs_damaged_ciphertext(cipher, name, offset):
    async with mirror_of(cipher, data=LARGE) as m:
        await m.write(b"new", len(LARGE), without="c")
        await m.flip(name, offset)
        await m.assert_healed(LARGE + b"new")


@virtual
async def test_write_into_damaged_block_succeeds_on_the_others(cipher):
    async with mirror_of(cipher) as m:
        await m.flip("a", 100)
        await m.write(b"new")
        await m.assert_healed(b"new" + TEXT[3:])


@virtual
@pytest.mark.parametrize("size", [0, 5000, 50_000])
async def test_stat_and_read_ignore_the_size_of_a_resized_copy(cipher, size):
    """A mount reads only up to the size that `stat` reports."""
    async with mirror_of(cipher) as m:
        await Files(m.bricks["a"]).truncate("/f", size)
        assert (await m.vol.stat("/f")).st_size == len(TEXT)
        assert await m.vol.read_bytes("/f") == TEXT
        await m.vol.chmod("/f", 0o600)
        assert (await m.vol.stat("/f")).st_size == len(TEXT)


@virtual
async def test_resolve_names_the_way_past_damaged_copies(cipher):
    async with mirror_of(cipher) as m:
        for name in "ab":
            await Files(m.bricks[name]).truncate("/f", 5000)
        assert (await m.vol.heal(verify=True)).split_brain
        assert "--discard" in (await m.vol.heal("/f", resolve="source=c")).failed[0].reason
        await m.vol.heal("/f", resolve="source=c", discard=True)
        await m.assert_healed(TEXT)


@virtual
@pytest.mark.parametrize("after_chmod", [False, True])
async def test_append_ignores_the_size_of_a_cut_copy(cipher, after_chmod):
    async with mirror_of(cipher) as m:
        await Files(m.bricks["a"]).truncate("/f", 5000)
        async with m.vol.open("/f", "ab") as file:
            if after_chmod:  # the hold forgets the size
                await m.vol.chmod("/f", 0o600)
            await file.write(b"new")
        await m.assert_healed(TEXT + b"new")


@virtual
async def test_transform_with_any_block_size_is_repaired():
    async with mirror_of(Checksum, "client", LARGE) as m:
        await m.flip("a", m.layers["a"].stored_size(256 << 10))
        await m.assert_healed(LARGE, verify=True)


@virtual
async def test_scrub_finds_damaged_end_behind_a_hole(cipher):
    async with mirror_of(cipher) as m:
        await m.vol.truncate("/f", 1 << 20)
        await m.flip("a", m.layers["a"].stored_size(1 << 20) - 1)
        await m.assert_healed(TEXT.ljust(1 << 20, b"\0"), verify=True)


@virtual
@pytest.mark.parametrize("intact", "abc")
async def test_recovery_chooses_the_copy_that_is_not_torn(cipher, intact):
    async with mirror_of(cipher) as m:
        for name in "abc".replace(intact, ""):
            await m.flip(name, 5000)
        await m.lose_power()
        assert await m.vol.read_bytes("/f") == TEXT
        await m.assert_healed(TEXT)


@virtual
@pytest.mark.parametrize(
    ("cause", "remedy"),
    nightly_except(
        product(["rot", "power", "sizes"], ["overwrite", "truncate", "remove", "replace"]),
        ci=[("rot", "overwrite"), ("power", "truncate"), ("sizes", "overwrite"), ("sizes", "remove")],
    ),
)
async def test_file_torn_on_every_copy_is_reported_until_it_is_replaced(cipher, cause, remedy):
    async with mirror_of(cipher) as m:
        for number, name in enumerate("abc"):
            if cause == "sizes":
                await Files(m.bricks[name]).truncate("/f", 6000 + number)
            await m.flip(name, 5000)
        if cause != "rot":
            await m.lose_power()
        for verify in True, False:
            assert [item.path for item in (await m.vol.heal(verify=verify)).failed] == ["/f"]
            assert await m.verdict() != "healthy"
        async with m.vol.open("/f") as file:
            assert await file.pread(4096, 0) == TEXT[:4096]
            with raises():
                await file.pread(1, 4096)

        if remedy == "remove":
            await m.vol.unlink("/f")
        if remedy == "truncate":
            await m.vol.truncate("/f", 4096)
        elif remedy == "replace":
            await m.vol.write_bytes("/new", TEXT[:4096])
            await m.vol.rename("/new", "/f")
        else:
            await m.vol.write_bytes("/f", TEXT[:4096])
        await m.assert_healed(TEXT[:4096])


@virtual
async def test_copies_that_lost_power_do_not_supply_each_other(cipher):
    async with mirror_of(cipher) as m:
        for name, offset in zip("abc", (100, 5000, 9000), strict=True):
            await m.flip(name, offset)
        await m.lose_power()
        before = [brick.image()["/f"].content for brick in m.bricks.values()]
        assert "back up the file on each disk" in (await m.vol.heal()).failed[0].reason
        assert [brick.image()["/f"].content for brick in m.bricks.values()] == before


@virtual
@pytest.mark.parametrize(
    ("place", "keep", "victims"),
    nightly_except(
        product(PLACES, ["torn", "sizes", "subset"], ["a", "ab", "abc"]),
        ci=[("local", "torn", "abc"), ("local", "sizes", "abc"), ("server", "subset", "ab")],
    ),
)
async def test_power_loss_costs_at_most_the_blocks_being_written(cipher, place, keep, victims):
    async def is_intact(layer):
        try:
            return await Files(layer).read_bytes("/f")
        except OSError:
            return False

    async with mirror_of(cipher, place) as m:
        for seed in range(5):
            await write_in_place(m.vol, "/f", TEXT)
            await m.vol.fsync("/f")
            await m.write(b"n" * 9000, len(TEXT))
            await m.lose_power(victims, keep, seed)
            if any([await is_intact(layer) for layer in m.layers.values()]):
                wanted = TEXT if victims == "abc" else TEXT + b"n" * 9000
            else:
                assert (await m.vol.heal()).failed
                await m.vol.truncate("/f", len(wanted := TEXT[: 3 * 4096]))
            data = await m.vol.read_bytes("/f")
            assert data.startswith(wanted)
            with raises(errno.EIO) if victims == "abc" else nullcontext():  # acknowledged writes may be lost
                await m.vol.fsync("/f")
            await m.assert_healed(data)


@pytest.mark.nightly
def test_mirror_of_ciphers_passes_conformance_suite(cipher):
    def volume():
        return Afr.recommended("mirror", [cipher(name, [Memory(f"disk-{name}")]) for name in "abc"])

    check_conformance(brick=volume, only=contracts(brick=False), examples=2)


# --- on disks ---------------------------------------------------------------------------------------------------------


def flipped(at):
    return lambda stored: stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]


DAMAGE = {
    "magic": flipped(0),
    "salt": flipped(20),
    "block": flipped(5000),
    "end": flipped(-2),
    "cut": lambda stored: stored[: 32 + 4128],
    "extended": lambda stored: stored + b"garbage" * 1000,
}


def write_spec(root, options):
    """Write a mirror of two encrypted directories and a plain one."""
    text = ""
    for name in "abc":
        (root / name).mkdir(exist_ok=True)
        text += f"volume disk-{name}\n type storage/posix\n option directory {root / name}\nend-volume\n"
    for name in "ab":
        text += (
            f"volume {name}\n type features/cipher\n option key-file {root}/key\n subvolumes disk-{name}\nend-volume\n"
        )
    text += "volume mirror\n type cluster/afr\n" + "".join(f" option {each}\n" for each in options)
    (root / "mirror.vol").write_text(text + " subvolumes a b disk-c\nend-volume\n")
    return root / "mirror.vol"


def decrypted(directory):
    return {each.name: KEY.unseal(each.read_bytes()) for each in directory.iterdir() if each.name[0] != "."}


@pytest.mark.parametrize("later", [0, 3600], ids=["rot", "edit"])
def test_scrub_repairs_flipped_bytes_on_a_disk(cipher, tmp_path, later):
    spec = write_spec(tmp_path, recommended_lines())
    with volgraph.open_sync(spec) as vol:
        for name in DAMAGE:
            vol.write_bytes("/" + name, LARGE)
    for name, damage in DAMAGE.items():
        file = tmp_path / "a" / name
        mtime = file.stat().st_mtime_ns + later * 10**9
        file.write_bytes(damage(file.read_bytes()))
        os.utime(file, ns=(mtime, mtime))
    with volgraph.open_sync(spec) as vol:
        assert [name for name in DAMAGE if vol.read_bytes("/" + name) != LARGE] == []
        report = vol.heal(verify=True)
        assert (report.clean, len(report.healed), vol.health().verdict) == (True, len(DAMAGE), "healthy")
    assert decrypted(tmp_path / "a") == dict.fromkeys(DAMAGE, LARGE)


def test_encrypted_mirror_is_converted_and_accepts_a_new_disk(cipher, tmp_path):
    with volgraph.open_sync(write_spec(tmp_path, ["strict-writes off"])) as vol:
        vol.write_bytes("/f", TEXT)
        vol.write_bytes("/sparse", b"start")
        vol.truncate("/sparse", 1 << 26)
    spec = write_spec(tmp_path, recommended_lines())
    assert anyio.run(volgraph.convert, spec) == ["mirror"]
    shutil.rmtree(tmp_path / "a")
    (tmp_path / "a").mkdir()
    with volgraph.open_sync(spec) as vol:
        assert vol.heal(accept="a").clean
        assert (tmp_path / "a/sparse").stat().st_blocks < 1000
        with vol.open("/sparse", "a+b") as file:
            vol.unlink("/sparse")
            assert not vol.heal(verify=True).items
            file.write(b"end")
            assert file.pread(9, 1 << 26) == b"end"
        assert vol.health().verdict == "healthy"
    assert anyio.run(volgraph.convert, write_spec(tmp_path, ["strict-writes off"])) == ["mirror"]
    assert decrypted(tmp_path / "a") == {"f": TEXT}
