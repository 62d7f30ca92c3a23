"""On-demand health checks of a hanging disk, which wait in real time."""

from pathlib import Path

import anyio
import anyio.lowlevel
import anyio.to_thread
import pytest

from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.storage.bricks import running
from tests.support.storage.disk_faults import TIMEOUT, seams_with, timing_out, wait_for_state
from volgraph.graph import State
from volgraph.translators.storage.posix.disk.health import ON_DEMAND_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time(autojump=False)]


@pytest.mark.both_loops
async def test_repeated_checks_do_not_each_wait_for_a_hanging_disk(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    async with running(
        tmp_path, "auto", seams_with(disk), health_check_timeout=TIMEOUT, health_check_interval=0.02
    ) as driver:
        await driver.names()
        async with timing_out(disk, "fdatasync"):
            await wait_for_state(driver.brick, State.DOWN)
            with anyio.fail_after(TIMEOUT):  # which would expire if each call waited
                for _ in range(int(2 * TIMEOUT / ON_DEMAND_SECONDS)):
                    await driver.brick.check_now()
