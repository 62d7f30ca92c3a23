"""Mount and compare the volumes of a GlusterFS cluster."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.commands import command
from tests.support.gluster import volfiles
from tests.support.gluster.glusterd import Volume
from tests.support.gluster.real_gluster import Gluster, KernelCache, Mount
from tests.support.scenarios.brick_contents import contents, differences, pending_heals, without_links


@contextmanager
def mounted(volume: Volume, kernel_cache: KernelCache = "nothing") -> Iterator[Mount]:
    with Gluster(volume.cluster.workdir) as gluster:
        yield gluster.mount(f"mount-{volume.name}-{time.monotonic_ns()}", volume.volfile, kernel_cache)


def brick_differences(bricks: Sequence[Path]) -> list[str]:
    """Return the differences between bricks, and their pending counters.

    Link counts are ignored: glustershd keeps a replaced file in a private directory until its next crawl, minutes
    later.
    """
    first, *others = (without_links(contents(brick)) for brick in bricks)
    found = [line for other in others for line in differences(first, other)]
    return found + [line for brick in bricks for line in pending_heals(brick)]


def mirrored_with_a_directory(volume: Volume, directory: Path) -> str:
    (directory / "local").mkdir()
    shown = command("show", "--format", "vol", volume.url)
    local = "volume local\n  type storage/posix\n  option directory local\nend-volume\n"
    mirror = volfiles.volume("both", "cluster/afr", {"quorum-type": "none"}, "local", f"{volume.name}-watched")
    (directory / "both.vol").write_text(shown.stdout + local + mirror)
    return f"{directory}/both.vol"
