"""features/cipher on one brick: the stored form, damage, keys and options."""

import errno
import os
import random
import re
import shutil
import tempfile

import anyio
import pytest

import volgraph
from tests.support.cases import soak
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph import SpecError, testing
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Graph, State, Translator, host
from volgraph.graph.status import Code, Impact
from volgraph.translators import Cipher, Memory, Posix, Unify
from volgraph.translators.base import Files
from volgraph.translators.common import encryption
from volgraph.translators.common.encryption import Key

pytestmark = pytest.mark.anyio

RECORD, XATTR = ".volgraph-cipher", "trusted.volgraph-cipher"
HEADER, STEP = 32, 4128
TEXT = random.Random(0).randbytes(3 * 4096)
KEY = Key(b"\x11" * 32)


@pytest.fixture
def secrets(tmp_path, monkeypatch):
    """The options for two keys and two passphrases."""
    monkeypatch.setattr(encryption, "SCRYPT_COST", 10)
    files = {"key": "11" * 32, "other key": "22" * 32, "passphrase": "open sesame", "other passphrase": "open barley"}
    for name, text in files.items():
        (tmp_path / name).write_text(text + "\n")
    return {name: {name.split()[-1] + "_file": str(tmp_path / name)} for name in files}


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


def opened(disk, secret):
    return volgraph.open(Cipher("cipher", [Posix("brick", directory=str(disk))], **secret))


def stored(disk):
    return {each.name: (each.read_bytes(), each.stat().st_mtime_ns) for each in disk.iterdir() if each.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("brick", ["memory", soak("posix")])
def test_cipher_passes_conformance(secrets, disk, brick):
    def new_brick():
        return Memory("brick") if brick == "memory" else Posix("brick", directory=tempfile.mkdtemp(dir=disk))

    testing.check_conformance(lambda child: Cipher("cipher", [child], **secrets["key"]), brick=new_brick)


@pytest.mark.parametrize("size", [0, 1, 4096, 10000, (2 << 20) + 5])
async def test_files_and_streams_have_the_same_format(secrets, disk, size):
    plain = random.Random(size).randbytes(size)
    async with opened(disk, secrets["key"]) as vol:
        await vol.write_bytes("/written", plain)
        (disk / "sealed").write_bytes(KEY.seal(plain))

        assert KEY.unseal((disk / "written").read_bytes()) == plain
        assert await vol.read_bytes("/sealed") == plain


async def test_damage_is_detected_and_can_be_overwritten(secrets, disk):
    good, other = KEY.seal(TEXT), KEY.seal(TEXT)
    one, two, three = (HEADER + count * STEP for count in (1, 2, 3))
    cuts = [1, 31, 32, 33, 64, 65, *(edge + by for edge in (one, three) for by in (-1, 0, 1, 31)), one + 32]
    damaged = [
        *(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in (0, 20, 99, len(good) - 1)),
        *(good[:cut] for cut in cuts),
        good[:HEADER] + good[one:two] + good[HEADER:one] + good[two:],
        good[:one] + other[one:two] + good[two:],
        good + bytes(STEP),
    ]
    async with opened(disk, secrets["key"]) as vol:
        await vol.write_bytes("/f", TEXT)
        for contents in damaged:
            (disk / "f").write_bytes(contents)
            with pytest.raises(OSError) as caught:
                await vol.read_bytes("/f")
            await vol.write_bytes("/f", b"new")

            assert caught.value.errno == errno.EBADMSG
            assert await vol.read_bytes("/f") == b"new"


async def test_open_file_picks_up_new_header_after_rewrite(secrets, disk):
    async with opened(disk, secrets["key"]) as vol:
        await vol.write_bytes("/f", b"first")
        async with vol.open("/f", "r+b") as file:
            assert await file.pread(10, 0) == b"first"
            await vol.write_bytes("/f", b"second")
            assert await file.pread(10, 0) == b"second"
            await vol.write_bytes("/f", b"third")
            await file.pwrite(b"T", 0)

        assert await vol.read_bytes("/f") == b"Third"


# --- keys -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("right", ["key", "passphrase"])
async def test_wrong_secret_stops_start_and_changes_nothing(secrets, disk, right):
    async with opened(disk, secrets[right]) as vol:
        await vol.write_bytes("/f", TEXT)
    before = stored(disk)
    for wrong in secrets.keys() - {right}:
        with pytest.raises(OSError) as caught:
            async with opened(disk, secrets[wrong]):
                pass
        assert caught.value.errno == host.EKEYREJECTED

    assert stored(disk) == before
    async with opened(disk, secrets[right]) as vol:
        assert await vol.read_bytes("/f") == TEXT


@pytest.mark.linux
async def test_cipher_refuses_brick_with_plaintext_files(secrets, disk):
    (disk / "plain").write_text("text")
    with pytest.raises(OSError) as caught:
        async with opened(disk, secrets["key"]):
            pass

    assert caught.value.errno == host.ENOKEY
    assert not (disk / RECORD).exists()


async def test_key_record_is_written_with_first_entry(secrets, disk):
    async with opened(disk, secrets["key"]) as vol:
        assert await vol.listdir("/") == []
        assert not (disk / RECORD).exists()
        await vol.mkdir("/d")
        assert (disk / RECORD).exists()


async def test_key_record_is_hidden_and_protected(secrets):
    top = Cipher("cipher", [Memory("brick")], **secrets["key"])
    async with volgraph.open(top):
        files = Files(top, Call())
        await files.write_bytes("/f", b"")
        for attempt in (
            lambda: files.write_bytes("/" + RECORD, b""),
            lambda: files.rename("/f", "/" + RECORD),
            lambda: top.setxattr(Call(), ROOT_LOC, {XATTR: b""}),
        ):
            with pytest.raises(PermissionError):
                await attempt()
        with pytest.raises(FileNotFoundError):
            await files.stat("/" + RECORD)
        root = Fd(ROOT_GFID, is_dir=True)
        await top.opendir(Call(), ROOT_LOC, root)
        smallest_page = await top.readdir(Call(), root, 1, 0)
        top.release(root)

        assert [entry.name for entry in smallest_page.entries] == [b"f"]
        assert XATTR in await Files(top.child, Call()).listxattr("/")
        assert XATTR not in await files.listxattr("/")
        assert XATTR not in ((await top.lookup(Call(xdata={"list-xattr": 1}), ROOT_LOC)).xdata or {})


@pytest.mark.parametrize("lost", ["file", "xattr"])
async def test_either_copy_of_the_record_restores_the_other(secrets, lost):
    brick = Memory("brick")
    async with volgraph.open(Cipher("cipher", [brick], **secrets["passphrase"])) as vol:
        await vol.write_bytes("/f", TEXT)
        below = Files(brick, Call())
        await (below.unlink("/" + RECORD) if lost == "file" else below.removexattr("/", XATTR))
    brick = Memory("brick", store=brick.store)
    async with volgraph.open(Cipher("cipher", [brick], **secrets["passphrase"])) as vol:
        below = Files(brick, Call())

        assert await vol.read_bytes("/f") == TEXT
        assert await below.read_bytes("/" + RECORD) == await below.getxattr("/", XATTR)


async def test_child_that_returns_with_another_key_stays_offline(secrets):
    foreign, brick = Memory("foreign"), Memory("brick")
    async with volgraph.open(Cipher("cipher", [foreign], **secrets["other key"])) as vol:
        await vol.write_bytes("/f", TEXT)
    leg = Cipher("cipher", [brick], **secrets["key"])
    async with volgraph.open(blame_mirror("mirror", [Memory("plain"), leg])) as vol:
        await vol.write_bytes("/f", b"ours")
        brick.crash()
        ours, brick.store = brick.store, foreign.store
        brick.restart()
        (problem,) = await until(leg.diagnose)

        assert (problem.code, problem.impact, leg.state) == (Code.MISCONFIGURED, Impact.OFFLINE, State.DOWN)
        assert "wrong key" in str(await vol.health())
        assert await vol.read_bytes("/f") == b"ours"
        brick.crash()
        brick.store = ours
        brick.restart()
        await until(lambda: leg.state is State.UP)
        assert leg.diagnose() == ()


@pytest.mark.virtual_time
async def test_wrong_key_keeps_slow_remote_child_offline(secrets):
    class Slow(Translator):
        remote = True

        def notify(self, event):
            self.tasks.start(self.notify_later(event))

        async def notify_later(self, event):
            await anyio.sleep(2)
            super().notify(event)

    first = Memory("brick")
    async with volgraph.open(Cipher("cipher", [first], **secrets["key"])) as vol:
        await vol.write_bytes("/f", TEXT)
    cipher = Cipher("cipher", [Slow("slow", [Memory("brick", store=first.store)])], **secrets["other key"])
    async with Graph(cipher):
        await anyio.sleep(10)

        assert cipher.state is State.DOWN
        assert "wrong key" in cipher.down_reason


async def test_open_waits_for_key_check_of_returning_child(secrets):
    brick = Memory("brick")
    brick.crash()
    async with Graph(Cipher("cipher", [brick], **secrets["passphrase"])) as graph:
        assert graph.top.state is State.DOWN
        brick.restart()
        await graph.heard_from_all(60)
        assert graph.top.state is State.UP


@pytest.mark.parametrize("second", ["passphrase", "other passphrase"])
async def test_clients_starting_on_empty_child_share_one_key(secrets, second):
    bricks = [Memory("one")]
    bricks.append(Memory("two", store=bricks[0].store))
    async with (
        volgraph.open(Cipher("cipher", bricks[:1], **secrets["passphrase"])) as one,
        volgraph.open(Cipher("cipher", bricks[1:], **secrets[second])) as two,
    ):
        await one.write_bytes("/one", b"1")
        if second == "passphrase":
            await two.write_bytes("/two", await two.read_bytes("/one"))
            assert await one.read_bytes("/two") == b"1"
        else:
            with pytest.raises(OSError, match="wrong passphrase"):
                await two.write_bytes("/two", b"2")
            assert await one.listdir("/") == ["one"]


async def test_passphrase_survives_loss_of_unify_brick_with_key_record(secrets, tmp_path):
    def pool(secret):
        names, *disks = (Posix(name, directory=str(tmp_path / name)) for name in ("names", "a", "b"))
        return volgraph.open(Cipher("cipher", [Unify("pool", disks, namespace=names, scheduler="rr")], **secret))

    for name in "names", "a", "b":
        (tmp_path / name).mkdir()
    async with pool(secrets["passphrase"]) as vol:
        for number in range(4):
            await vol.write_bytes(f"/{number}", TEXT)
    lost, kept = sorted("ab", key=lambda name: not (tmp_path / name / RECORD).exists())
    shutil.rmtree(tmp_path / lost)
    survivors = [name for name in os.listdir(tmp_path / kept) if name.isdigit()]

    async with pool(secrets["passphrase"]) as vol:
        assert {await vol.read_bytes(f"/{name}") for name in survivors} == {TEXT}
    with pytest.raises(OSError) as caught:
        async with pool(secrets["other passphrase"]):
            pass
    assert caught.value.errno == host.EKEYREJECTED


# --- options ----------------------------------------------------------------------------------------------------------


def spec(*options):
    lines = ["volume brick", "type storage/memory", "end-volume", "volume cipher", "type features/cipher"]
    return "\n".join([*lines, *(f"option {each}" for each in options), "subvolumes brick", "end-volume", ""])


@pytest.mark.parametrize(
    ("options", "line"), [((), 4), (("key-file /k", "passphrase-file /p"), 7), (("key " + "11" * 32,), 6)]
)
async def test_invalid_option_error_has_line_number(options, line):
    with pytest.raises(SpecError, match=f":{line}:"):
        async with volgraph.open(spec(*options)):
            pass


async def test_missing_key_file_error_names_its_path(tmp_path):
    with pytest.raises(FileNotFoundError, match=re.escape(str(tmp_path / "none"))):
        async with volgraph.open(spec(f"key-file {tmp_path / 'none'}")):
            pass
