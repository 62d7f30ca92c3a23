"""An interrupted copy removes the incomplete files that it created, and keeps files that already existed."""

import errno
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import anyio
import pytest
from fsspec import Callback

import volgraph
from tests.support.commands import interrupted_command
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind, on_both_kinds
from volgraph import Translator, Volume
from volgraph.cli.main import main
from volgraph.fsspec.filesystem import VolumeFileSystem
from volgraph.graph import ChildDown
from volgraph.translators import Afr, DelayGen, Memory

pytestmark = pytest.mark.anyio

MEBI = 1 << 20
FULL = "volume m\n  type storage/memory\n  option size-limit 2MB\nend-volume\n"
SLOW = """
volume p
  type storage/posix
  option directory ${dir}
end-volume
volume slow
  type debug/delay-gen
  option delay-percentage 100
  option delay-duration 20000
  option enable writev
  subvolumes p
end-volume
"""


@pytest.fixture
async def small(anyio_backend: str) -> object:
    """A volume with a capacity of 4 MiB."""
    async with volgraph.open(Memory("m", size_limit=4 * MEBI)) as volume:
        yield volume


async def error_of(copy: Callable[[], object]) -> OSError:
    with pytest.raises(OSError) as caught:
        await copy()  # type: ignore[misc]
    return caught.value


async def test_failed_overwrite_keeps_file_and_reports_it_incomplete(small: Volume, tmp_path: Path) -> None:
    (tmp_path / "long").write_bytes(bytes(2 * MEBI))
    await small.write_bytes("/old", b"old")
    await small.link("/old", "/other")

    def grow(path: str, size: int) -> None:
        os.truncate(tmp_path / "long", 9 * MEBI)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("volgraph.copy.copy.PROGRESS_BYTES", 1)
        error = await error_of(lambda: small.copy_in(tmp_path / "long", "/old", progress=grow))

    assert error.errno == errno.ENOSPC
    assert "/old is left incomplete" in error.__notes__
    assert await small.listdir("/") == ["old", "other"]
    assert (await small.stat("/old")).st_ino == (await small.stat("/other")).st_ino


@pytest.mark.parametrize(
    ("disks", "size", "fits"),
    [((4, 4), 5, False), ((4, 4), 3, True), ((4, 9), 5, True), ((4, 4, 9), 5, False), ((4, 9, 9), 5, True)],
)
async def test_copy_in_spares_existing_file_if_new_cannot_fit(
    tmp_path: Path, disks: tuple[int, ...], size: int, fits: bool
) -> None:
    """The old file's space counts as free, and a mirror tolerates full replicas while it has a quorum."""
    old, new = b"o" * 2 * MEBI, b"n" * size * MEBI
    (tmp_path / "new").write_bytes(new)
    replicas = [Memory(f"m{number}", size_limit=disk * MEBI) for number, disk in enumerate(disks)]
    kind = RECOMMENDED if len(disks) == 3 else PAIR
    async with volgraph.open(kind.of(replicas, self_heal_daemon=False)) as volume:
        await volume.write_bytes("/f", old)
        await volume.link("/f", "/link")  # so that it is written in place
        if fits:
            await volume.copy_in(tmp_path / "new", "/f")
        else:
            error = await error_of(lambda: volume.copy_in(tmp_path / "new", "/f"))
            assert (error.errno, error.filename) == (errno.ENOSPC, "/f")
            assert "the existing file is unchanged: free 1.0 MiB" in str(error)
        assert await volume.read_bytes("/f") == (new if fits else old)


class Unprivileged(Translator):
    """Refuses to open a read-only file for writing, even for root."""

    async def open(self, call, loc, flags, fd):
        if flags & os.O_ACCMODE and not (await self.child.stat(call, loc)).iatt.mode & 0o200:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return await self.child.open(call, loc, flags, fd)


@pytest.mark.parametrize("is_changed", [False, True])
async def test_repeated_copy_skips_only_unchanged_read_only_files(tmp_path: Path, is_changed: bool) -> None:
    def save(data: bytes) -> None:
        file.unlink(missing_ok=True)
        file.write_bytes(data)
        file.chmod(0o444)
        os.utime(file, (1e9, 1e9))

    file = tmp_path / "photo"
    save(bytes(MEBI) + b"1")
    async with volgraph.open(Unprivileged("user", [Memory("m")])) as volume:
        await volume.copy_in(tmp_path, "/album")
        if is_changed:
            save(bytes(MEBI) + b"2")
            assert (await error_of(lambda: volume.copy_in(tmp_path, "/album"))).errno == errno.EACCES
        else:
            assert not (await volume.copy_in(tmp_path, "/album")).failed


async def test_copy_out_spares_existing_file_if_new_cannot_fit(
    small: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await small.write_bytes("/f", b"n" * MEBI)
    (tmp_path / "old").write_bytes(b"old")
    (tmp_path / "link").hardlink_to(tmp_path / "old")  # so that it is written in place
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((4096, 4096, 100, 1, 1, 0, 0, 0, 0, 255)))

    assert (await error_of(lambda: small.copy_out("/f", tmp_path / "old"))).errno == errno.ENOSPC
    assert (tmp_path / "old").read_bytes() == b"old"


@pytest.mark.parametrize("how", ["put", "pipe", "cp", "get"])
def test_fsspec_spares_existing_file_if_new_cannot_fit(
    how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long, old = tmp_path / "long", tmp_path / "old"
    long.write_bytes(b"n" * (3 * MEBI // 2))
    old.write_bytes(b"old")
    (tmp_path / "link").hardlink_to(old)
    with closing(VolumeFileSystem(spec=FULL, skip_instance_cache=True)) as fs:
        fs.pipe({"/long": long.read_bytes(), "/old": b"old"})
        fs.link("/old", "/link")  # so that it is written in place
        monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((4096, 4096, 100, 1, 1, 0, 0, 0, 0, 255)))
        source, target = {
            "put": (str(long), "/old"),
            "pipe": ("/old", long.read_bytes()),
            "cp": ("/long", "/old"),
            "get": ("/long", str(old)),
        }[how]
        with pytest.raises(OSError, match="the existing file is unchanged"):
            getattr(fs, how)(source, target)
        assert fs.cat("/old") == old.read_bytes() == b"old"


@pytest.mark.parametrize("how", ["put_file", "get_file"])
def test_fsspec_reports_overwritten_file_as_incomplete(how: str, tmp_path: Path) -> None:
    class Failing(Callback):
        def relative_update(self, inc: int = 1) -> None:
            raise OSError(errno.EIO, "broken off")

    (tmp_path / "f").write_bytes(b"n" * MEBI)
    (tmp_path / "link").hardlink_to(tmp_path / "f")
    with closing(VolumeFileSystem(spec=FULL, skip_instance_cache=True)) as fs:
        fs.pipe("/f", b"n" * MEBI)
        fs.link("/f", "/link")  # so that it is written in place
        source, target = (str(tmp_path / "f"), "/f")[:: 1 if how == "put_file" else -1]
        with pytest.raises(OSError, match=f"broken off\n{target} is left incomplete"):
            getattr(fs, how)(source, target, callback=Failing())


async def test_enospc_error_names_the_full_replica(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "long").write_bytes(bytes(9 * MEBI))
    mirror = Afr("mirror", [Memory("near"), Memory("far", size_limit=4 * MEBI)], quorum_type="fixed", quorum_count=2)
    async with volgraph.open(mirror) as volume:
        error = await error_of(lambda: volume.copy_in(tmp_path / "long", "/f"))

    assert (error.errno, error.filename) == (errno.ENOSPC, "/f")
    assert error.__notes__ == ["from far"]


@pytest.mark.parametrize("target_name", ["hard", "soft", "dangling"])
async def test_failed_copy_keeps_linked_target_and_reports_it_incomplete(
    small: Volume, tmp_path: Path, target_name: str
) -> None:
    (tmp_path / "old").write_bytes(b"old")
    (tmp_path / "hard").hardlink_to(tmp_path / "old")
    (tmp_path / "soft").symlink_to("old")
    (tmp_path / "dangling").symlink_to("nowhere")
    await small.write_bytes("/f", bytes(3 * MEBI))

    def failing_progress(path: str, size: int) -> None:
        raise OSError(errno.EIO, "The screen is gone")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("volgraph.copy.copy.PROGRESS_BYTES", 1)
        error = await error_of(lambda: small.copy_out("/f", tmp_path / target_name, progress=failing_progress))

    assert error.__notes__ == [f"{tmp_path}/{target_name} is left incomplete"]
    assert error.errno == errno.EIO
    assert set((tmp_path / target_name).read_bytes()) == {0}, "the copy wrote through the link"
    assert (tmp_path / "dangling").is_symlink()
    assert sorted(set(os.listdir(tmp_path)) - {"nowhere"}) == ["dangling", "hard", "old", "soft"]
    assert (tmp_path / "hard").stat().st_nlink == 2
    assert (tmp_path / "soft").is_symlink()


async def test_failed_copy_keeps_target_replaced_by_another_process(scratch: Volume, tmp_path: Path) -> None:
    (tmp_path / "long").write_bytes(bytes(40 * MEBI))

    def replace(path: str, size: int) -> None:
        os.unlink(tmp_path / "out")
        (tmp_path / "out").write_text("another's")
        raise OSError(errno.EIO, "The screen is gone")

    await scratch.copy_in(tmp_path / "long", "/long")
    error = await error_of(lambda: scratch.copy_out("/long", tmp_path / "out", progress=replace))

    assert (tmp_path / "out").read_text() == "another's"
    assert not hasattr(error, "__notes__")


@pytest.mark.both_loops
@pytest.mark.parametrize("in_place", [False, True])
async def test_cancelled_overwrite_keeps_old_version_or_reports_eintr(
    scratch: Volume, tmp_path: Path, in_place: bool
) -> None:
    (tmp_path / "long").write_bytes(bytes(40 * MEBI))
    await scratch.write_bytes("/old", b"old")
    await scratch.chmod("/old", 0o1644 if in_place else 0o644)
    errors: list[OSError] = []
    with anyio.CancelScope() as scope:
        await scratch.copy_in(
            tmp_path / "long", "/old", progress=lambda path, size: scope.cancel(), on_error=errors.append
        )

    assert scope.cancelled_caught
    assert await scratch.listdir("/") == ["old"]
    assert [(error.errno, error.filename) for error in errors] == [(errno.EINTR, "/old")] * in_place
    assert (await scratch.read_bytes("/old") == b"old") is not in_place


@on_both_kinds
@pytest.mark.both_loops
@pytest.mark.parametrize("existing", ["nothing", "a file"])
async def test_cancel_during_open_removes_only_newly_created_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, existing: str, mirror_kind: MirrorKind
) -> None:
    """The request is already in flight to the replicas, and cannot be recalled."""
    (tmp_path / "photo").write_bytes(b"photo")
    brick = Memory("m")
    slow = DelayGen("slow", [brick], delay_percentage=100, delay_duration=10_000, enable="create,open,ftruncate")
    errors: list[OSError] = []
    async with volgraph.open(mirror_kind.of([slow, *map(Memory, mirror_kind.replicas[1:])])) as volume:
        if existing == "a file":
            await volume.write_bytes("/photo", b"older photo")
        with anyio.CancelScope() as scope:
            delay = DelayGen._late

            def cancel_and_delay(*args: Any, **kwargs: Any) -> Any:
                scope.cancel()
                return delay(*args, **kwargs)

            monkeypatch.setattr(DelayGen, "_late", cancel_and_delay)
            await volume.copy_in(tmp_path / "photo", "/photo", on_error=errors.append)
        assert scope.cancelled_caught
        assert await volume.listdir("/") == ([] if existing == "nothing" else ["photo"])
        assert errors == []
        if existing == "a file":
            assert await volume.read_bytes("/photo") == b"older photo"


def test_cp_error_omits_warning_when_no_partial_file_remains(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "m.vol").write_text(
        f"volume p\n  type storage/posix\n  option directory {tmp_path}/brick\nend-volume\n"
    )
    (tmp_path / "full.vol").write_text(FULL)
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick/f").write_bytes(bytes(MEBI))
    (tmp_path / "null").symlink_to("/dev/full")
    (tmp_path / "f").write_bytes(bytes(9 * MEBI))
    main(["cp", f"{tmp_path}/f", f"{tmp_path}/full.vol:/new"])
    new = capsys.readouterr().err
    main(["cp", f"{tmp_path}/m.vol:/f", f"{tmp_path}/null"])

    assert "No space left on device" in new
    assert "incomplete" not in new
    assert "incomplete" not in capsys.readouterr().err


def test_interrupted_cp_keeps_old_version_and_removes_staged_file(tmp_path: Path) -> None:
    (tmp_path / "slow.vol").write_text(SLOW)
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick/old").write_bytes(b"old")
    (tmp_path / "long").write_bytes(bytes(64 * MEBI))
    words = ["cp", "--set", f"dir={tmp_path}/brick", "long", "slow.vol:/old"]
    has_begun = "any(each.stat().st_size for each in pathlib.Path('brick').glob('.volgraph-put-*'))"
    done = interrupted_command(*words, when=has_begun, cwd=tmp_path)

    assert (done.returncode, done.stderr) == (130, "")
    assert (tmp_path / "brick/old").read_bytes() == b"old"
    assert sorted(os.listdir(tmp_path / "brick")) == [".glusterfs", "old"]


def test_interrupted_cp_keeps_and_reports_partly_overwritten_file(tmp_path: Path) -> None:
    (tmp_path / "slow.vol").write_text(SLOW)
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick/old").write_bytes(b"old")
    (tmp_path / "brick/old").chmod(0o1644)  # so that it is written in place
    (tmp_path / "five").write_bytes(bytes(64 * MEBI))
    words = ["cp", "--set", f"dir={tmp_path}/brick", "five", "slow.vol:/old"]
    done = interrupted_command(*words, when=f"os.path.getsize('brick/old') >= {MEBI}", cwd=tmp_path)

    assert done.returncode == 130
    assert done.stderr == "volgraph: slow.vol:/old: Is left incomplete: the copy was interrupted\n"
    assert 0 < (tmp_path / "brick/old").stat().st_size < 64 * MEBI


@pytest.mark.parametrize("fop", ["create", "open"])
async def test_lost_open_reply_warns_that_file_may_be_empty(anyio_backend: str, tmp_path: Path, fop: str) -> None:
    brick = Memory("m")
    (tmp_path / "long").write_bytes(b"x" * MEBI)

    class LosesReply(Translator):
        """The brick performs the fop, but its reply is lost."""

        async def lose_reply(self, *args: object) -> None:
            await getattr(brick, fop)(*args)
            self.rise(ChildDown(self, "gone"))
            raise OSError(errno.ENOTCONN, "gone")

    setattr(LosesReply, fop, LosesReply.lose_reply)
    async with volgraph.open(LosesReply("lost", (brick,))) as volume:
        if fop == "open":
            await volume.write_bytes("/file", b"old")
            await volume.link("/file", "/link")  # so that it is written in place
        error = await error_of(lambda: volume.copy_in(tmp_path / "long", "/file"))
        later = await error_of(lambda: volume.copy_in(tmp_path / "long", "/file" if fop == "open" else "/other"))

    assert "/file may be left empty" in error.__notes__
    assert "may be left empty" not in str(getattr(later, "__notes__", ""))


@pytest.mark.parametrize(
    ("exception", "mirror_kind"),
    [(SystemExit(3), PAIR), (KeyboardInterrupt(), RECOMMENDED)],
    ids=["exit-default", "interrupt-recommended"],
)
@pytest.mark.parametrize("callback", ["progress", "choose", "heal"])
def test_exit_raised_in_callback_propagates_and_volume_stays_usable(
    tmp_path: Path, exception: BaseException, callback: str, mirror_kind: MirrorKind
) -> None:
    def raise_exit(*args: object) -> bool:
        raise exception

    (tmp_path / "file").write_bytes(b"text")
    mirror = mirror_kind.in_memory(self_heal_daemon=False)
    b = mirror.children[1]
    with volgraph.open_sync(mirror) as volume:
        volume._portal.call(b.crash)
        volume.write_bytes("/missed", b"by b")
        volume._portal.call(b.restart)
        with pytest.raises(type(exception)) as raised:
            if callback == "heal":
                volume.heal(progress=raise_exit)
            else:
                volume.copy_in(tmp_path, "/tree", **{callback: raise_exit})
        volume.write_bytes("/after", b"works")

        assert raised.value is exception
        assert volume.read_bytes("/after") == b"works"


@pytest.mark.parametrize("same", [True, False], ids=["the same bytes", "others of that size"])
@pytest.mark.parametrize("direction", ["in", "out"])
async def test_interrupted_recopy_leaves_identical_file_intact(
    small: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, direction: str, same: bool
) -> None:
    def stop(path: str, size: int) -> None:
        raise OSError(errno.EIO, "broken off")

    monkeypatch.setattr("volgraph.copy.copy.PROGRESS_BYTES", 1)
    new = b"x" * (3 * MEBI)
    old = new if same else new[:-1] + b"y"
    (tmp_path / "f").write_bytes(new if direction == "in" else old)
    await small.write_bytes("/f", old if direction == "in" else new)
    await small.link("/f", "/link")  # so that both are written in place
    (tmp_path / "link").hardlink_to(tmp_path / "f")
    os.utime(tmp_path / "f", (1, 1))

    def copy(**how: object) -> object:
        return (
            small.copy_in(tmp_path / "f", "/f", **how)
            if direction == "in"
            else small.copy_out("/f", tmp_path / "f", **how)
        )

    error = await error_of(lambda: copy(progress=stop))

    assert ("is left incomplete" in str(getattr(error, "__notes__", ""))) is not same
    if same:
        assert (tmp_path / "f").read_bytes() == await small.read_bytes("/f") == new
    await copy()
    assert (tmp_path / "f").read_bytes() == await small.read_bytes("/f") == new
