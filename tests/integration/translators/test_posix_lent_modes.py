"""The permissions that an ordinary user's brick adds for a healer never leave that brick."""

import os
import stat
import threading

import anyio
import pytest

from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.protocol.wired import mirror_over
from tests.support.storage.bricks import running
from tests.support.storage.disk_faults import seams_with
from tests.support.storage.unprivileged import as_user, user_directory
from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import Call
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk.access_checks import with_owner_access

FILE_MODES, DIRECTORY_MODES = (0o200, 0o444), (0o100,)


def run_as_user(scenario):
    with user_directory() as first, user_directory() as second:
        anyio.run(scenario, first)  # imports modules that the user may be unable to read
        as_user("asyncio", scenario, second)


@pytest.mark.checks_close
@pytest.mark.parametrize("stack", ["local", "served"])
@pytest.mark.parametrize("strict", [False, True], ids=["blame", "strict"])
def test_heal_copies_original_modes(strict, stack):
    modes = {f"{age}-f{mode:o}": mode for age in ("old", "new") for mode in FILE_MODES}
    modes |= {f"{age}-d{mode:o}": mode for age in ("old", "new") for mode in DIRECTORY_MODES}

    async def scenario(root):
        for name in "abc":
            (root / name).mkdir()
        bricks = [Posix(name, directory=root / name) for name in "abc"]
        async with mirror_over(bricks, stack == "served", strict_writes=strict) as vol:
            mirror = vol.graph.top

            async def write(name, data):
                if "-d" in name:
                    await vol.makedirs(name, exist_ok=True)
                await write_in_place(vol, f"{name}/{data}" if "-d" in name else name, data.encode())
                await vol.setxattr(name, "user.note", data.encode())

            for name in modes:
                if name.startswith("old"):
                    await write(name, "old")
            await mirror.rest()
            await bricks[2].eject()
            await until(lambda: len(mirror.replicas.up) == 2)
            for name, mode in modes.items():
                await write(name, "new")
                await vol.chmod(name, mode)
            await bricks[2].undo_eject()
            await until(lambda: len(mirror.replicas.up) == 3)
            for full in (False, True):
                assert (report := await vol.heal(full=full)).clean, str(report.failed)
            assert {name: stat.S_IMODE((await vol.stat(name)).st_mode) for name in modes} == modes
        for brick in "abc":
            assert {name: stat.S_IMODE((root / brick / name).stat().st_mode) for name in modes} == modes
        for name in modes:
            (path := root / "c" / name).chmod(0o700)
            assert (path / "new" if "-d" in name else path).read_bytes() == os.getxattr(path, "user.note") == b"new"

    run_as_user(scenario)


@pytest.mark.anyio
async def test_fsync_that_ends_while_mode_is_widened_reports_original_mode(tmp_path):
    has_read = threading.Event()

    class WatchedDisk(HangingDisk):
        def intercept(self, name, call, args, kwargs):
            result = super().intercept(name, call, args, kwargs)
            if name == "fstat" and result.st_mode == stat.S_IFREG | 0o600:
                has_read.set()
            return result

    async with running(tmp_path, "sidecar", seams_with(disk := WatchedDisk(tmp_path))) as bench:
        fd = await bench.opened(gfid := await bench.file(b"f", mode=0o400), os.O_RDONLY)
        with disk.hanging("fsync"):
            syncing = bench.brick.fsync(Call(), fd)
            assert disk.wait_for(1, HANG_SECONDS)
            has_read.clear()
            with with_owner_access(bench.brick.brick, [gfid]) as widened:
                disk.resume()
                has_read.wait(0.2)  # a correct brick reads only afterwards
        assert widened == {gfid: stat.S_IMODE((await syncing).post.mode)}
