"""Bricks on real file systems: full xattr space on ext4, overlays, and entries that a brick cannot use."""

import errno
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import volgraph
from tests.support.forked.process import forked_command
from tests.support.storage.bricks import running
from tests.support.storage.file_systems import file_system, mounted
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Translator, fail
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Cipher, Posix

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"), pytest.mark.usefixtures("on_tmpfs")]

MIRROR = "type cluster/afr\n option self-heal-daemon off\n subvolumes a b"
BLAME_PAIR = f"{MIRROR}\n option strict-writes off\n option quorum-type none"
POOL = "type cluster/unify\n option namespace names\n subvolumes a b"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_spec(top: str = MIRROR, directory: str = ".", metadata: str = "xattr") -> str:
    text = ""
    for name in ("a", "b", "names") if top == POOL else ("a", "b"):
        Path(directory, name).mkdir(parents=True, exist_ok=True)
        options = f" option directory {name}\n option metadata {metadata}\n"
        text += f"volume {name}\n type storage/posix\n{options}end-volume\n"
    Path(directory, "v.vol").write_text(f"{text}volume top\n {top}\nend-volume\n")
    return f"{directory}/v.vol"


def command(*words: str) -> tuple[int, str]:
    done = forked_command(*words)
    return done.returncode, done.stdout + done.stderr


@contextmanager
def offline(brick: str) -> Iterator[None]:
    os.rename(brick, "offline")
    yield
    os.rename("offline", brick)


# --- a file system's own xattrs ---------------------------------------------------------------------------------------

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
ACL_ENTRIES = ((1, 7, -1), (2, 6, 77), (4, 0, -1), (16, 6, -1), (32, 0, -1))
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


@pytest.mark.parametrize("kinds", [("ext4", "xfs"), ("xfs", "ext4")], ids="-".join)
def test_acls_on_xfs_and_ext4_do_not_conflict(kinds: tuple[str, str]) -> None:
    with file_system("a", kinds[0]), file_system("b", kinds[1]):
        os.makedirs("a/p/d")
        os.setxattr("a/p/d", ACCESS, ACL)
        assert command("init", "m.vol", "a/p", "b/p")[0] == 0
        with volgraph.open_sync("m.vol") as vol:
            vol.setxattr("/", DEFAULT, ACL)
            assert (vol.listxattr("/"), vol.listxattr("/d")) == ([DEFAULT], [ACCESS])
            with pytest.raises(PermissionError):
                vol.removexattr("/d", "trusted.SGI_ACL_FILE")
        assert command("scrub", "m.vol")[0] == 0
        assert os.getxattr("a/p/d", ACCESS) == os.getxattr("b/p/d", ACCESS) == ACL


@pytest.mark.anyio
async def test_btrfs_listing_includes_entries_created_after_opendir() -> None:
    """A mirror may heal a directory between its opendir and readdir."""
    with file_system("a", "btrfs"):
        async with running(Path("a").absolute()) as bench:
            await bench.brick.opendir(Call(), ROOT_LOC, fd := Fd(ROOT_GFID))
            await bench.file(b"late")
            assert [each.name for each in (await bench.brick.readdir(Call(), fd, 4096, 0)).entries] == [b"late"]


@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_btrfs_properties_are_invisible_and_do_not_conflict(metadata: str) -> None:
    key = "btrfs.compression"
    with file_system("a", "btrfs"):
        os.setxattr("a", key, b"zstd")
        spec = write_spec(MIRROR + "\n option read-subvolume a", metadata=metadata)
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/f", b"data")
            assert vol.listxattr("/f") == []
            for call in (vol.getxattr, vol.removexattr):
                with pytest.raises(OSError):
                    call("/f", key)
        assert command("scrub", spec)[0] == 0
        assert os.getxattr("a/f", key) == b"zstd"


def test_mirror_ignores_exposed_xfs_acl_alias(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GlusterFS server exposes it."""
    monkeypatch.setattr("volgraph.translators.storage.posix.disk.metadata.is_visible_xattr", bool)
    with file_system("b", "xfs"), volgraph.open_sync(write_spec()) as vol:
        vol.write_bytes("/f", b"data")
        vol.setxattr("/f", ACCESS, ACL)
        assert vol.heal(verify=True).clean


# --- a file system that has shut down ---------------------------------------------------------------------------------


def test_pool_stays_writable_when_file_system_shuts_down() -> None:
    with file_system("a", "tmpfs"), file_system("b", "xfs"):
        assert command("init", "--pool", "p.vol", "a/p", "b/p")[0] == 0
        with volgraph.open_sync("p.vol") as vol:
            vol.mkdir("/before")
            subprocess.run(["xfs_io", "-x", "-c", "shutdown", "b"], check=True)
            vol.mkdir("/after")
            vol.rename("/before", "/renamed")
            assert sorted(vol.listdir("/")) == ["after", "renamed"]


# --- xattr space ------------------------------------------------------------------------------------------------------


@pytest.fixture
def on_ext4() -> Iterator[None]:
    with file_system("disk", "ext4"):
        os.chdir("disk")
        yield
        os.chdir("..")


def fill_xattrs(setxattr, path: str) -> int:
    """Fill the block and the inode as far as `setxattr` allows. Return the size of the largest value."""
    sizes = []
    for key, most in (("user.large", 4200), ("user.rest", 100), ("user.x", 100)):
        for size in range(most, -1, -4):
            with suppress(OSError):
                setxattr(path, key, bytes(size))
                sizes.append(size)
                break
    return sizes[0]


@pytest.mark.usefixtures("on_ext4")
@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_changelog_fits_alongside_largest_accepted_xattrs(metadata: str) -> None:
    spec = write_spec(metadata=metadata)
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/f", b"old")
        assert min(fill_xattrs(vol.setxattr, path) for path in ("/f", "/d")) > 3400
        fill_xattrs(vol.setxattr, "/")
        with pytest.raises(OSError) as caught:
            vol.setxattr("/f", "user.more", bytes(200))
        assert caught.value.errno == errno.E2BIG
    with offline("b"), volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/f", b"newer")
        vol.chmod("/f", 0o600)
        vol.rename("/f", "/d/f")
    with volgraph.open_sync(spec) as vol:
        assert vol.heal().clean
    assert Path("b/d/f").read_bytes() == b"newer"
    assert "trusted.volgraph.pad" not in os.listxattr("a/d/f")


@pytest.mark.usefixtures("on_ext4")
def test_standalone_brick_reserves_no_xattr_space() -> None:
    os.mkdir("a")
    with volgraph.open_sync(Posix("a", directory=os.path.abspath("a"))) as vol:
        vol.write_bytes("/f", b"")
        assert fill_xattrs(vol.setxattr, "/f") > 4000


@pytest.mark.usefixtures("on_ext4")
def test_change_is_refused_early_when_changelog_would_not_fit() -> None:
    spec = write_spec(BLAME_PAIR)
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/d")
        for path in ("/f", "/d/old"):
            with vol.open(path, "w") as file:  # leaves the dirty key, so the next pre-op itself fits
                file.write(b"old")
    for path in ("a/f", "a/d", "b/f", "b/d"):
        fill_xattrs(os.setxattr, path)
    with offline("b"), volgraph.open_sync(spec) as vol:
        for path in ("/f", "/d/new"):
            with pytest.raises(OSError) as caught:
                write_in_place(vol, path, b"newer")
            assert caught.value.errno == errno.E2BIG
        assert (vol.read_bytes("/f"), vol.listdir("/d")) == (b"old", ["old"])
    with volgraph.open_sync(spec) as vol:
        vol.removexattr("/f", "user.large")
        vol.write_bytes("/f", b"newer")
        assert vol.heal().clean
    assert Path("a/f").read_bytes() == Path("b/f").read_bytes() == b"newer"


def test_oversized_xattr_is_not_reported_as_full_disk() -> None:
    with file_system("a", "ext4"), file_system("b", "xfs"):
        spec = write_spec(BLAME_PAIR)
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/f", b"x")
            vol.setxattr("/f", "user.stream", bytes(20000))
        status, output = command("heal", spec)
        assert status == 1
        assert "too large for the file system of a" in output
        assert "is full" not in output
        with volgraph.open_sync(spec) as vol:
            vol.removexattr("/f", "user.stream")
            assert vol.heal().clean


# --- overlays ---------------------------------------------------------------------------------------------------------


@contextmanager
def layers(kind: str = "ext4") -> Iterator[ExitStack]:
    """Yield a stack with which `mount_overlay` mounts `layers/lower` at `merged`."""
    with file_system("layers", kind), ExitStack() as stack:
        for name in ("lower", "upper", "work"):
            os.mkdir(f"layers/{name}")
        yield stack


def mount_overlay(stack: ExitStack, index: str = "off") -> None:
    options = f"lowerdir=layers/lower,upperdir=layers/upper,workdir=layers/work,index={index}"
    stack.enter_context(mounted("merged", "-t", "overlay", "-o", options, "overlay"))


@pytest.mark.parametrize(
    ("kind", "metadata"),
    [("ext4", "xattr"), ("ext4", "sidecar"), ("xfs", "xattr"), ("tmpfs", "xattr"), ("btrfs", "xattr")],
)
def test_brick_in_overlay_lower_layer_is_read_only(kind: str, metadata: str) -> None:
    with layers(kind) as stack:
        with volgraph.open_sync(write_spec(directory="layers/lower", metadata=metadata)) as vol:
            vol.write_bytes("/f", b"old")
        mount_overlay(stack)
        for _ in range(2):  # the first start copies up some directories
            with volgraph.open_sync(Posix("a", directory=os.path.abspath("merged/a"))) as vol:
                with pytest.raises(OSError) as caught:
                    write_in_place(vol, "/f", b"newer")
                assert caught.value.errno == errno.EROFS
                assert "lower layer" in str(caught.value)
                assert vol.read_bytes("/f") == b"old"


def test_mirror_in_overlay_lower_layer_suggests_working_remedy() -> None:
    with layers() as stack:
        with volgraph.open_sync(write_spec(directory="layers/lower")) as vol:
            vol.write_bytes("/f", b"old")
        mount_overlay(stack)
        with pytest.raises(OSError, match="lower layer"), volgraph.open_sync("merged/v.vol") as vol:
            write_in_place(vol, "/f", b"newer")
        assert "cp -a" in command("status", "merged/v.vol")[1]
        subprocess.run(["cp", "-a", "merged", "copy"], check=True)
    with volgraph.open_sync("copy/v.vol") as vol:
        assert vol.read_bytes("/f") == b"old"
        write_in_place(vol, "/f", b"newer")
    assert Path("copy/b/f").read_bytes() == b"newer"


@pytest.mark.parametrize("lower", ["nothing", "plain files", "empty bricks", "indexed bricks"])
def test_supported_overlay_layouts_keep_their_writes(lower: str) -> None:
    with layers() as stack:
        spec = write_spec(directory="layers/lower")
        if lower == "plain files":
            Path("layers/lower/a/f").write_bytes(b"old")
        elif lower != "nothing":
            with volgraph.open_sync(spec) as vol:
                if lower == "indexed bricks":
                    vol.write_bytes("/f", b"old")
        mount_overlay(stack, "on" if lower == "indexed bricks" else "off")
        for contents in (b"newer", b"newest"):
            with volgraph.open_sync("merged/v.vol") as vol:
                write_in_place(vol, "/f", contents)
                assert vol.heal(verify=True).clean
            assert Path("merged/a/f").read_bytes() == Path("merged/b/f").read_bytes() == contents


@contextmanager
def overlay_of_two_file_systems() -> Iterator[ExitStack]:
    """Yield a stack with which `mount_without_xino` mounts two tmpfs, whose inode numbers overlap, at `merged`."""
    with file_system("lower", "tmpfs"), file_system("upper", "tmpfs"), ExitStack() as stack:
        os.mkdir("upper/files")
        os.mkdir("upper/work")
        yield stack


def mount_without_xino(stack: ExitStack) -> None:
    options = "lowerdir=lower,upperdir=upper/files,workdir=upper/work,xino=off"
    stack.enter_context(mounted("merged", "-t", "overlay", "-o", options, "overlay"))


def test_overlay_without_xino_keeps_files_of_both_layers_apart() -> None:
    files = {f"/{layer}{number}": f"{layer}{number}" for layer in ("lower", "upper") for number in range(150)}
    with overlay_of_two_file_systems() as stack:
        write_spec(directory="lower")
        for path in list(files)[:150]:
            Path(f"lower/a{path}").write_text(files[path])
        mount_without_xino(stack)
        for is_first in (True, False):
            with volgraph.open_sync("merged/v.vol") as vol:
                for path in list(files)[150:] if is_first else ():
                    write_in_place(vol, path, (files[path]).encode())
                assert [{path: vol.read_text(path) for path in files} for _ in range(2)] == [files] * 2
                assert vol.heal(verify=True).clean


def test_file_mounted_into_an_overlay_without_xino_is_not_part_of_the_brick() -> None:
    with overlay_of_two_file_systems() as stack:
        mount_without_xino(stack)
        os.mkdir("merged/a")
        for path in ("merged/a/f", "outside"):
            Path(path).touch()
        stack.enter_context(mounted("merged/a/f", "--bind", "outside"))
        with volgraph.open_sync(Posix("a", directory=os.path.abspath("merged/a"))) as vol:
            with pytest.raises(OSError) as caught:
                vol.stat("/f")
            assert caught.value.errno == errno.EXDEV


def test_sidecar_is_refused_on_an_overlay_without_stable_inode_numbers() -> None:
    with overlay_of_two_file_systems() as stack:
        mount_without_xino(stack)
        status, output = command("ls", write_spec(directory="merged", metadata="sidecar") + ":/")
        assert status != 0
        assert "xino=on" in output


# --- unusable entries -------------------------------------------------------------------------------------------------


@contextmanager
def dead_mount(point: str) -> Iterator[None]:
    """Mount a FUSE file system whose server has exited, so that stat fails with ENOTCONN."""
    os.mkdir(point)
    with open("/dev/fuse", "r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0"
        mount = ["mount", "-i", "-t", "fuse", "-o", options, "dead", point]
        if subprocess.run(mount, pass_fds=[device.fileno()]).returncode:
            pytest.skip("cannot mount FUSE here")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", point], check=True)


@pytest.mark.parametrize("bricks", ["a", "b", "ab"])
@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize("top", [MIRROR, BLAME_PAIR], ids=["strict", "blame"])
def test_heal_skips_mount_point_inside_replica(bricks: str, is_dead: bool, top: str) -> None:
    spec = write_spec(top)
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/old", b"x")
    with offline("b"), volgraph.open_sync(spec) as vol:
        vol.write_bytes("/new", b"x")
    with ExitStack() as stack:
        for point in (f"{brick}/.snapshots" for brick in bricks):
            stack.enter_context(dead_mount(point) if is_dead else file_system(point, "tmpfs"))
        status, output = command("heal", spec)
        assert (status, Path("b/new").read_bytes()) == (0, b"x"), output
        if top == BLAME_PAIR:  # a strict mirror never heals what was added to a brick directly
            assert output.count(f".snapshots is skipped on {bricks[0]}: it is a mount point") == 1
        with volgraph.open_sync(spec) as vol:
            listed = [".snapshots"] if top == BLAME_PAIR or "a" in bricks else []  # a strict mirror lists one copy
            assert sorted(entry.name for entry in vol.scandir("/")) == [*listed, "new", "old"]
            with pytest.raises(OSError) as caught:
                vol.write_bytes("/.snapshots", b"x")
            assert caught.value.errno == (errno.EXDEV if listed else errno.EIO)
            vol.write_bytes("/other", b"x")
            assert vol.heal(verify=True).clean


def test_heal_skips_btrfs_subvolume_inside_replica() -> None:
    with file_system("a", "btrfs"):
        subprocess.run(["btrfs", "subvolume", "create", "a/.snapshots"], check=True, capture_output=True)
        Path("a/f").write_bytes(b"x")
        spec = write_spec()
        status, output = command("accept", spec, "b")
        assert (status, Path("b/f").exists()) == (0, True), output
        assert ".snapshots is skipped on a" in output
        assert command("ls", f"{spec}:/") == (0, ".snapshots\nf\n")
        status, output = command("status", "--check", spec)
        assert (status, "btrfs subvolume" in output) == (1, True)


def test_tree_command_continues_after_mount_point() -> None:
    spec = write_spec()
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/last", b"x")
    with file_system("a/first", "tmpfs"):
        status, output = command("tree", f"{spec}:/")
    assert status == 1
    assert "last" in output
    assert "/first: " in output


@pytest.mark.usefixtures("on_ext4")
def test_new_file_cannot_use_reserved_xattr_space() -> None:
    spec = write_spec()
    Path("f").write_bytes(b"x")
    os.setxattr("f", "user.large", bytes(3900))
    status, output = command("cp", "f", f"{spec}:/f")
    assert (status, os.listdir("a")) == (1, [".glusterfs"])
    assert "extended attributes are too large" in output


def test_resync_skips_mount_point_inside_source() -> None:
    spec = write_spec()
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/f", b"x")
    shutil.rmtree("b")
    os.mkdir("b")
    with file_system("a/.snapshots", "tmpfs"):
        status, output = command("accept", spec, "b")
    assert (status, sorted(os.listdir("b"))) == (0, [".glusterfs", "f"]), output


@pytest.mark.parametrize("top", [MIRROR, BLAME_PAIR], ids=["strict", "blame"])
def test_mount_hiding_volume_directory_causes_no_removal(top: str) -> None:
    spec = write_spec(top)
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/f", b"x")
    with offline("b"), volgraph.open_sync(spec) as vol:
        vol.write_bytes("/new", b"x")
    with file_system("a/d", "tmpfs"), volgraph.open_sync(spec) as vol:
        report = vol.heal(verify=True)
        if top == BLAME_PAIR:
            assert any("d is skipped on a" in item.reason for item in report.pending)
        else:
            assert [(item.path, item.errors) for item in report.failed] == [(b"/d", (("a", errno.EXDEV),))]
        assert sorted(entry.name for entry in vol.scandir("/")) == ["d", "new"]
        assert os.listdir("a/d") == []
        assert Path("b/new").exists()
    assert Path("b/new").read_bytes() == Path("b/d/f").read_bytes() == b"x"
    with volgraph.open_sync(spec) as vol:
        assert vol.heal().clean


@pytest.mark.usefixtures("on_ext4")
@pytest.mark.parametrize("cause", ["immutable", "extended attributes"])
def test_heal_skips_file_that_cannot_get_gfid(cause: str) -> None:
    spec = write_spec(BLAME_PAIR)
    with volgraph.open_sync(spec):
        pass
    for name in ("bad", "good"):
        Path("a", name).write_bytes(b"x")
    if cause == "immutable":
        subprocess.run(["chattr", "+i", "a/bad"], check=True)
    else:
        fill_xattrs(os.setxattr, "a/bad")
    with volgraph.open_sync(spec) as vol:
        (left,) = vol.heal(verify=True).pending
        assert "bad is skipped on a" in left.reason
        assert cause in left.reason
        assert Path("b/good").read_bytes() == b"x"
        assert sorted(entry.name for entry in vol.scandir("/")) == ["bad", "good"]


def test_adopt_and_drain_skip_mount_inside_pool_disk() -> None:
    spec = write_spec(POOL)
    Path("a/f").write_bytes(b"x")
    with file_system("a/.snapshots", "tmpfs"):
        status, output = command("adopt", spec)
        assert status == 0, output
        assert "skipped      /.snapshots  on a  (it is a mount point" in output
        with volgraph.open_sync(spec) as vol:
            assert [entry.name for entry in vol.scandir("/")] == ["f"]
        status, output = command("drain", spec, "a")
        assert (status, Path("b/f").exists()) == (1, True), output
        assert "it is a mount point" in output


# --- an encrypted sparse file on a full disk --------------------------------------------------------------------------


class NoFallocate(Translator):
    async def fallocate(self, *args):
        raise fail(errno.EOPNOTSUPP)


@pytest.mark.parametrize("layer", [Translator, NoFallocate])
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_full_disk_leaves_every_encrypted_block_readable(kind: str, layer: type[Translator], tmp_path: Path) -> None:
    Path("key").touch(0o600)
    Path("key").write_text("5a" * 32)
    brick, data = Posix("a", directory=tmp_path / "a", reserve="0"), os.urandom(100_000)
    top = Cipher("cipher", [layer("layer", [brick])], key_file=tmp_path / "key")
    with file_system("a", kind), volgraph.open_sync(top) as vol, vol.open("/image", "w+b") as file:
        file.truncate(200 * len(data))
        with open("a/filler", "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage("a").free - (8 << 20))
        with pytest.raises(OSError, match="No space"):
            for written in range(200):
                file.pwrite(data, written * len(data))
        assert written
        assert vol.read_bytes("/image").startswith(data * written)
        file.pwrite(data[::-1], 0)  # needs no space
        for offset in range(190 * len(data), 170 * len(data), -30_001):  # until no page is left
            with suppress(OSError):
                file.pwrite(b"x", offset)
        with suppress(OSError):
            file.truncate(195 * len(data) + 7)
        assert vol.read_bytes("/image").startswith(data[::-1] + data * (written - 1))
