"""features/cipher as a replica and above a mirror: outages, damage, edits, new disks and torn writes."""

import errno
import os
import random
import shutil
from contextlib import nullcontext
from functools import partial

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.rules import blame_mirror
from volgraph.graph import Call, Fd, Translator, fail
from volgraph.graph.xdata import BASELINE_KEY, OUT_OF_BAND
from volgraph.testing import check_conformance, check_in_mirror, run, simulated
from volgraph.translators import Cipher, Memory, Posix
from volgraph.translators.base import Files
from volgraph.translators.common.baseline import BaselineState
from volgraph.translators.common.encryption import Key
from volgraph.translators.storage.memory import MemoryStore

KEY = Key(b"\x11" * 32)
TEXT = random.Random(0).randbytes(3 * 4096 + 100)
LARGE = random.Random(1).randbytes((2 << 20) + 4096)


@pytest.fixture
def key(tmp_path):
    (tmp_path / "key").write_text("11" * 32)
    return str(tmp_path / "key")


def test_cipher_is_safe_below_and_above_a_mirror(key):
    check_in_mirror(lambda child: Cipher("cipher", [child], key_file=key), examples=2)


@pytest.mark.parametrize("position", [nightly("replica"), soak("above")])
def test_mirror_with_cipher_passes_conformance_suite(key, position):
    def stack(brick):
        if position == "replica":
            return blame_mirror("mirror", [Cipher("cipher", [brick], key_file=key), Memory("plain")])
        return Cipher("cipher", [blame_mirror("mirror", [brick, Memory("second")])], key_file=key)

    check_conformance(stack)


# --- on disks ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def mirror(tmp_path, key):
    """A function that opens a mirror of the plain directory `a` and the encrypted directory `b`."""

    def opened(key=key):
        a, b = (Posix(name, directory=str(tmp_path / name)) for name in "ab")
        return volgraph.open_sync(blame_mirror("mirror", [a, Cipher("cipher", [b], key_file=key)]))

    for name in "ab":
        (tmp_path / name).mkdir()
    return opened


def files_in(directory, decode=bytes):
    return {each.name: decode(each.read_bytes()) for each in directory.iterdir() if not each.name.startswith(".")}


@pytest.mark.parametrize("offline", "ab")
def test_removals_and_renames_reach_replica_after_outage(mirror, tmp_path, offline):
    with mirror() as vol:
        for name in "removed", "replaced", "moved", "changed":
            vol.write_bytes("/" + name, name.encode() * 1000)
    (tmp_path / offline).rename(tmp_path / "unplugged")
    with mirror() as vol:
        vol.unlink("/removed")
        vol.rename("/moved", "/replaced")
        vol.truncate("/changed", 7)
        vol.write_bytes("/new", LARGE)
    (tmp_path / "unplugged").rename(tmp_path / offline)
    with mirror() as vol:
        assert vol.heal().clean

    wanted = {"replaced": b"moved" * 1000, "changed": b"changed", "new": LARGE}
    assert files_in(tmp_path / "a") == files_in(tmp_path / "b", KEY.unseal) == wanted


def flipped(at):
    return lambda stored: stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]


DAMAGE = {
    "magic": flipped(0),
    "salt": flipped(20),
    "block": flipped(5000),
    "last byte": lambda stored: stored[:-1] + bytes([stored[-1] ^ 1]),
    "cut": lambda stored: stored[: 32 + 4128],
    "extended": lambda stored: stored + b"garbage" * 1000,
}


@pytest.mark.parametrize("plain", [TEXT, LARGE], ids=["small", "large"])
def test_verify_repairs_damaged_ciphertext(mirror, tmp_path, plain):
    with mirror() as vol:
        for name in DAMAGE:
            vol.write_bytes("/" + name, plain)
    for name, damage in DAMAGE.items():
        file = tmp_path / "b" / name
        later = file.stat().st_mtime + 3600
        file.write_bytes(damage(file.read_bytes()))
        os.utime(file, (later, later))
    with mirror() as vol:
        assert vol.heal(verify=True).clean

    assert files_in(tmp_path / "a") == files_in(tmp_path / "b", KEY.unseal) == dict.fromkeys(DAMAGE, plain)


def test_damaged_copy_with_unique_data_is_not_overwritten(mirror, tmp_path):
    with mirror() as vol:
        vol.write_bytes("/f", LARGE)
    newer = flipped(2 << 20)(KEY.seal(b"newer" + LARGE))
    (tmp_path / "b/f").write_bytes(newer)
    with mirror() as vol:
        assert vol.heal(verify=True).failed

    assert ((tmp_path / "a/f").read_bytes(), (tmp_path / "b/f").read_bytes()) == (LARGE, newer)


@pytest.mark.parametrize(("lost", "child"), [("a", "a"), ("b", "cipher")])
def test_replaced_plain_or_encrypted_disk_is_resynced(mirror, tmp_path, lost, child):
    with mirror() as vol:
        vol.write_bytes("/small", TEXT)
        vol.write_bytes("/sparse", b"start")
        vol.truncate("/sparse", 1 << 24)
    shutil.rmtree(tmp_path / lost)
    (tmp_path / lost).mkdir()
    with mirror() as vol:
        assert not (tmp_path / lost / ".volgraph-cipher").exists()
        assert vol.heal(accept=child).clean
    (tmp_path / ("b" if lost == "a" else "a")).rename(tmp_path / "unplugged")

    with mirror() as vol, vol.open("/sparse") as sparse:
        assert vol.read_bytes("/small") == TEXT
        assert (sparse.pread(6, 0), sparse.pread(6, (1 << 24) - 1)) == (b"start\0", b"\0")
    assert (tmp_path / lost / "sparse").stat().st_blocks < 1000


def test_wrong_key_on_one_replica_prevents_opening_mirror(mirror, tmp_path):
    with mirror() as vol:
        vol.write_bytes("/f", TEXT)
    (tmp_path / "wrong").write_text("22" * 32)
    with pytest.raises(OSError) as caught, mirror(str(tmp_path / "wrong")):
        pass

    assert caught.value.errno == errno.EKEYREJECTED
    with mirror() as vol:
        assert vol.health().verdict == "healthy"
    assert files_in(tmp_path / "b", KEY.unseal) == {"f": TEXT}


# --- in memory, on virtual time ---------------------------------------------------------------------------------------


def test_out_of_band_edit_heals_without_storing_plaintext_checksum(key):
    async def checksum(node, path):
        return BaselineState.unpack(await Files(node, Call()).getxattr(path, BASELINE_KEY)).last.checksum

    async def main():
        a, b = Memory("a"), Memory("b")
        encrypted = Cipher("cipher", [b], key_file=key)
        async with volgraph.open(blame_mirror("mirror", [a, encrypted]), seams=simulated(0)) as vol:
            for path in "/f", "/same":
                await vol.write_bytes(path, b"old text")
                await anyio.sleep(10)
                await vol.heal(verify=True)
            plain = {await checksum(node, path) for node in (a, encrypted) for path in ("/f", "/same")}
            stored = {await checksum(b, path) for path in ("/f", "/same")}
            assert (len(plain), len(stored - plain)) == (1, 2)

            await a.writev(Call(client=OUT_OF_BAND), Fd((await Files(a).iatt("/f")).gfid), b"NEW", 0)
            await anyio.sleep(10)
            assert (await vol.heal(verify=True)).clean
            assert await Files(encrypted).read_bytes("/f") == b"NEW text"

    run(main, seed=0)


@attrs.define(eq=False)
class TornWriteInjector(Translator):
    """Once `fraction` is set, it applies that part of the next write and then crashes all `victims`."""

    fraction = None
    victims = ()

    async def writev(self, call, fd, data, offset, flags=0):
        if self.fraction is None:
            return await self.child.writev(call, fd, data, offset, flags)
        await self.child.writev(call, fd, data[: int(len(data) * self.fraction)], offset, flags)
        self.fraction = None
        for brick in self.victims:
            brick.crash()
        raise fail(errno.ENOTCONN)


@pytest.mark.parametrize("offset", [100, len(TEXT)], ids=["overwrite", "append"])
@pytest.mark.parametrize("victims", ["both", "encrypted"])
@pytest.mark.parametrize("first", ["plain", "encrypted"])
def test_torn_encrypted_write_does_not_spread_to_other_replica(key, offset, victims, first):
    new = b"n" * 9000

    async def main():
        a, b = Memory("a"), Memory("b")
        injector = TornWriteInjector("dying", [b])
        encrypted = Cipher("cipher", [injector], key_file=key)
        async with volgraph.open(
            blame_mirror("mirror", [a, encrypted] if first == "plain" else [encrypted, a]), seams=simulated(0)
        ) as vol:
            await vol.write_bytes("/f", TEXT)
            await anyio.sleep(10)
            injector.fraction, injector.victims = 0.6, [a, b] if victims == "both" else [b]
            with pytest.raises(OSError) if victims == "both" else nullcontext():
                async with vol.open("/f", "r+b") as file:
                    await file.pwrite(new, offset)
            await anyio.sleep(10)
            for brick in injector.victims:
                brick.restart()
            await anyio.sleep(60)

            assert (await vol.heal()).clean
            assert await Files(a).read_bytes("/f") == await Files(encrypted).read_bytes("/f")
            assert await vol.read_bytes("/f") in (TEXT, TEXT[:offset] + new + TEXT[offset + len(new) :])
            assert await vol.listdir("/") == ["f"]

    run(main, seed=0)


@pytest.mark.parametrize("keep", ["torn", "sizes", "subset"])
@pytest.mark.parametrize("victims", ["ab", "b"])
def test_synced_encrypted_data_survives_power_loss(key, keep, victims):
    async def main(seed):
        bricks = {name: Memory(name, store=MemoryStore(journal=True)) for name in "ab"}
        encrypted = Cipher("cipher", [bricks["b"]], key_file=key)
        async with volgraph.open(blame_mirror("mirror", [encrypted, bricks["a"]]), seams=simulated(seed)) as vol:
            await vol.write_bytes("/f", TEXT)
            await vol.fsync("/f")
            await vol.fsync("/")
            await anyio.sleep(10)
            async with vol.open("/f", "ab") as file:
                await file.write(b"n" * 9000)
            await anyio.sleep(10 * (seed % 2))
            for name in victims:
                bricks[name].crash(keep, random.Random(f"{seed}{name}"))
            for name in victims:
                bricks[name].restart()
            await anyio.sleep(60)

            assert (await vol.heal()).clean
            assert await Files(bricks["a"]).read_bytes("/f") == await Files(encrypted).read_bytes("/f")
            assert (await vol.read_bytes("/f")).startswith(TEXT)

    for seed in range(6):
        run(partial(main, seed), seed)


def test_replicas_below_a_cipher_heal_without_the_key(key):
    async def main():
        a, b = Memory("a"), Memory("b")
        async with volgraph.open(
            Cipher("cipher", [blame_mirror("mirror", [a, b])], key_file=key), seams=simulated(0)
        ) as vol:
            await vol.write_bytes("/removed", TEXT)
            b.crash()
            await vol.unlink("/removed")
            await vol.write_bytes("/f", TEXT)
        a, b = (Memory(each.name, store=each.store) for each in (a, b))
        async with volgraph.open(blame_mirror("mirror", [a, b]), seams=simulated(1)) as vol:
            assert (await vol.heal()).clean
            assert sorted(await Files(b).listdir("/")) == [".volgraph-cipher", "f"]
            assert KEY.unseal(await Files(b).read_bytes("/f")) == TEXT

    run(main, seed=0)
