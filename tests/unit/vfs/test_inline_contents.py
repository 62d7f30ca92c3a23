"""A small file is created together with its contents, in one fop, where the volume supports that."""

import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, Translator, host
from volgraph.graph.features import INLINE_BYTES_MAX, InlineFile, features_of
from volgraph.graph.xdata import ATTRIBUTES_KEY, CONTENTS_KEY
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.performance.pass_through import PassThrough
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio

GFID = Gfid(bytes(range(16)))
LOC = Loc(parent=ROOT_GFID, name=b"f")


class RecordingBrick(Memory):
    """Records the fops that create and write files, and still accepts inline contents."""

    features = Memory.features

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self.fops: list[str] = []

    def mknod(self, *args: Any) -> Any:
        self.fops.append("mknod")
        return super().mknod(*args)

    def create(self, *args: Any) -> Any:
        self.fops.append("create")
        return super().create(*args)

    def writev(self, *args: Any) -> Any:
        self.fops.append("writev")
        return super().writev(*args)


def posix(tmp_path: Path, mode: str) -> Translator:
    (tmp_path / mode).mkdir()
    return Posix(mode, directory=str(tmp_path / mode), metadata=mode)


TREES: dict[str, Callable[[Path], Translator]] = {
    "memory": lambda path: Memory("m"),
    "xattr": lambda path: posix(path, "xattr"),
    "sidecar": lambda path: posix(path, "sidecar"),
    "mirror": lambda path: blame_mirror("mirror", [posix(path, "sidecar"), Memory("m")]),
    "pool": lambda path: Unify("pool", [Memory("a"), posix(path, "sidecar")], namespace=Memory("names")),
    "below a pass-through": lambda path: PassThrough("p", [Memory("m")]),
}


as_root = pytest.mark.skipif(host.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("tree", [pytest.param(tree, marks=as_root if tree == "xattr" else ()) for tree in TREES])
@pytest.mark.linux
async def test_inline_create_sets_contents_mode_and_times(tree: str, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"text" * 1000)
    source.chmod(0o640)
    os.setxattr(source, "user.note", b"kept")
    os.utime(source, ns=(-5_000_000_001, 10**18 + 1))
    async with volgraph.open(TREES[tree](tmp_path)) as vol:
        assert features_of(vol.graph.top).inline_contents
        await vol.write_bytes("/new", b"short")
        await vol.copy_in(source, "/copy")
        found = await vol.stat("/copy")

        assert await vol.read_bytes("/new") == b"short"
        assert stat.S_IMODE((await vol.stat("/new")).st_mode) == 0o666 & ~vol._caller.umask
        assert await vol.read_bytes("/copy") == b"text" * 1000
        assert await vol.getxattr("/copy", "user.note") == b"kept"
        assert (found.st_mode, found.st_size) == (stat.S_IFREG | 0o640, 4000)
        assert (found.st_uid, found.st_gid) == (host.geteuid(), host.getegid())
        assert (found.st_atime_ns, found.st_mtime_ns) == (-5_000_000_001, 10**18 + 1)


async def test_only_new_small_file_is_written_with_one_fop() -> None:
    disks = [RecordingBrick("a"), RecordingBrick("b")]
    async with volgraph.open(blame_mirror("mirror", disks)) as vol:
        await vol.write_bytes("/f", b"one")
        assert [disk.fops for disk in disks] == [["mknod"]] * 2

        await vol.write_bytes("/f", b"two")
        await vol.write_bytes("/long", bytes(INLINE_BYTES_MAX + 1))
        assert [disk.fops for disk in disks] == [["mknod", *["create", "writev"] * 2]] * 2
        assert await vol.read_bytes("/f") == b"two"


async def test_translator_that_changes_writes_gets_every_write() -> None:
    class Crypt(Translator):
        async def writev(self, call: Call, fd: Any, data: Any, *rest: Any) -> Any:
            return await self.child.writev(call, fd, bytes(each ^ 1 for each in data), *rest)

    class CryptStore(Memory):
        def writev(self, call: Call, fd: Any, data: Any, *rest: Any) -> Any:
            return super().writev(call, fd, bytes(each ^ 1 for each in data), *rest)

    for top in (Crypt("c", [Memory("m")]), CryptStore("m")):
        async with volgraph.open(top) as vol:
            await vol.write_bytes("/f", b"\0\0")
            file = await vol.read_bytes("/f")
        assert file == b"\1\1"


class Swapping:
    """The fops of a cipher, for any class."""

    async def writev(self, call, fd, data, *rest):
        return await super().writev(call, fd, bytes(data).swapcase(), *rest)

    async def readv(self, call, fd, *rest):
        reply = await super().readv(call, fd, *rest)
        return reply.with_data(bytes(reply.data).swapcase())


def stored(disk: Memory, path: str) -> bytes:
    return bytes(dict(disk.store.walk())[path].contents.read(0, 100))


@pytest.mark.parametrize("base", [Memory, Afr, Unify, "a decorator"])
async def test_writev_from_mixin_or_decorator_sees_small_files(base: Any) -> None:
    disk = Memory("disk")
    if base == "a decorator":

        class Decorated(Translator):
            pass

        Decorated.writev = lambda self, call, fd, data, *rest: self.child.writev(
            call, fd, bytes(data).swapcase(), *rest
        )
        top = Decorated("top", [disk])
    elif base is Memory:
        top = disk = type("Mixed", (Swapping, Memory), {})("disk")
    else:
        more = {"namespace": Memory("names")} if base is Unify else {}
        top = type("Mixed", (Swapping, base), {})("top", [disk], **more)
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"secret")
        assert stored(disk, "/f") == b"SECRET"


@pytest.mark.parametrize("fop", ["setattr", "setxattr", "fsetxattr"])
def test_overriding_attribute_fops_disables_inline_contents(fop: str) -> None:
    assert features_of(Memory("plain")).inline_contents
    assert not features_of(type("Own", (Memory,), {fop: lambda *args: None})("own")).inline_contents


@pytest.mark.parametrize("ciphers", ["ab", "a", "b"])
async def test_heal_of_small_files_passes_through_replica_ciphers(ciphers: str) -> None:
    disks = {name: Memory(name) for name in "ab"}
    cipher = type("Cipher", (Swapping, Translator), {})
    replicas = [cipher(f"on-{name}", [disk]) if name in ciphers else disk for name, disk in disks.items()]
    async with volgraph.open(blame_mirror("mirror", replicas, self_heal_daemon=False)) as vol:
        await vol.write_bytes("/old", b"first")
        disks["b"].crash()
        await vol.write_bytes("/old", b"second")
        await vol.write_bytes("/new", b"third")
        disks["b"].restart()
        assert (await vol.heal()).clean
        wanted = b"SECOND THIRD" if "b" in ciphers else b"second third"
        assert [stored(disks["b"], path) for path in ("/old", "/new")] == wanted.split()


async def test_full_replica_gets_missed_small_file_by_heal() -> None:
    disks = [Memory("a"), Memory("b", size_limit=2 * 4096)]

    def on_b() -> bytes:
        file = dict(disks[1].store.walk()).get("/f")
        return b"" if file is None else bytes(file.contents.read(0, 9001))

    async with volgraph.open(blame_mirror("mirror", disks)) as vol:
        await vol.write_bytes("/f", b"x" * 9000)
        assert await vol.read_bytes("/f") == b"x" * 9000
        assert on_b() == b""

        disks[1].size_limit = 1 << 20
        await vol.heal()
        assert on_b() == b"x" * 9000


async def test_timestamp_beyond_64_bit_nanoseconds_is_preserved(tmp_path: Path) -> None:
    (tmp_path / "source").write_bytes(b"text")
    os.utime(tmp_path / "source", ns=(10**19, 10**19))  # in 2286
    if not host.IS_LINUX and (tmp_path / "source").stat().st_mtime_ns != 10**19:
        pytest.skip("the local file system cannot store that time")
    async with volgraph.open(Memory("m")) as vol:
        await vol.copy_in(tmp_path / "source", "/f")
        assert (await vol.stat("/f")).st_mtime_ns == 10**19


@as_root
async def test_small_file_inherits_group_of_setgid_directory(tmp_path: Path) -> None:
    async with volgraph.open(posix(tmp_path, "xattr")) as vol:
        await vol.mkdir("/d")
        await vol.chown("/d", 0, 7)
        await vol.chmod("/d", 0o2770)
        await vol.write_bytes("/d/f", b"text")
        assert (await vol.stat("/d/f")).st_gid == 7
        assert await vol.read_bytes("/d/f") == b"text"


@pytest.mark.parametrize(
    "sent",
    [
        {CONTENTS_KEY: "text"},
        {CONTENTS_KEY: 7},
        {CONTENTS_KEY: bytes(INLINE_BYTES_MAX + 1)},
        {CONTENTS_KEY: b"", ATTRIBUTES_KEY: b"short"},
        {**InlineFile(b"", uid=-5).xdata},
    ],
)
@pytest.mark.parametrize("brick", ["memory", "sidecar"])
async def test_malformed_inline_contents_create_no_file(sent: dict[str, Any], brick: str, tmp_path: Path) -> None:
    async with volgraph.open(TREES[brick](tmp_path)) as vol:
        with pytest.raises(OSError, match="Invalid argument"):
            await vol.graph.top.mknod(Call(xdata={"gfid-req": GFID, **sent}), LOC, stat.S_IFREG | 0o600, 0, 0)
        assert await vol.listdir("/") == []


@pytest.mark.parametrize("brick", ["memory", "sidecar"])
async def test_inline_create_for_another_owner_requires_root(brick: str, tmp_path: Path) -> None:
    async with volgraph.open(TREES[brick](tmp_path)) as vol:
        await vol.chmod("/", 0o777)
        call = Call(uid=5, gid=5, xdata={"gfid-req": GFID, **InlineFile(b"", uid=6).xdata})
        with pytest.raises(PermissionError):
            await vol.graph.top.mknod(call, LOC, stat.S_IFREG | 0o600, 0, 0)
        assert await vol.listdir("/") == []


@pytest.mark.slow
@pytest.mark.parametrize(("disks", "setgid"), [("ab", "a"), ("ab", "b"), ("abc", "bc"), ("abc", "a")])
async def test_all_replicas_get_file_when_setgid_bits_differ(disks: str, setgid: str, tmp_path: Path) -> None:
    for name in disks:
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o2775 if name in setgid else 0o775)
    replicas = [Posix(name, directory=str(tmp_path / name)) for name in disks]
    async with volgraph.open(blame_mirror("mirror", replicas, self_heal_daemon=False)) as vol:
        await vol.write_bytes("/f", b"data")
    assert [(tmp_path / name / "f").read_bytes() for name in disks] == [b"data"] * len(disks)


async def test_pool_stats_small_file_while_its_brick_is_offline(tmp_path: Path) -> None:
    def pool() -> Unify:
        first, second, names = (Posix(name, directory=str(tmp_path / name)) for name in "abn")
        return Unify("pool", [first, second], namespace=names, scheduler="rr")

    async def listed(vol: volgraph.Volume) -> dict[str, tuple[int, int]]:
        found = {name: await vol.stat(f"/{name}") for name in await vol.listdir("/")}
        return {name: (each.st_size, each.st_mtime_ns) for name, each in found.items()}

    for name in "abn":
        (tmp_path / name).mkdir()
    async with volgraph.open(pool()) as vol:
        for number in range(4):
            await vol.write_bytes(f"/{number}", b"x" * 1000)
        before = await listed(vol)
    assert list((tmp_path / "b").glob("[0-9]"))
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(pool()) as vol:
        assert await listed(vol) == before


@pytest.mark.linux
def test_cp_from_replica_warns_when_bypassing_transform(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a").mkdir()
    disk = f"volume a\n  type storage/posix\n  option directory {tmp_path}/a\nend-volume\n"
    for kind, warns in (("features/shard", True), ("cluster/afr", False)):
        (tmp_path / "v.vol").write_text(f"{disk}volume top\n  type {kind}\n  subvolumes a\nend-volume\n")
        (tmp_path / "a/f").write_text("stored")
        assert main(["cp", "--copy", "a", f"{tmp_path}/v.vol:/f", str(tmp_path / "out")]) == 0
        assert ("a is read as stored, bypassing top" in capsys.readouterr().err) is warns
