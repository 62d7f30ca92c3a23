"""A large sequential write and read over a distant link, with and without write-behind and read-ahead.

It runs on a simulated network in virtual time, so the figures do not depend on the machine.
"""

from functools import partial

import anyio

import volgraph
from benchmarks.measure import QUICK, Scale
from benchmarks.simulation import MIB, PORT, SEED, LimitedUplinks
from benchmarks.tables import Row, Table
from tests.support.rules import blame_mirror
from volgraph.testing import run, simulated
from volgraph.translators import Client, Memory, ReadAhead, Server, WriteBehind

ROUND_TRIP_SECONDS = 0.06
BYTES_PER_SECOND = 12.5e6  # 100 Mbit/s
BLOCK = bytes(128 * 1024)
SHARE_MIN = 0.8


def slow_link(scale: Scale) -> Table:
    size = (2 if scale is QUICK else 64) * MIB
    rows = []
    for volume, is_mirror in (("a server", False), ("a local brick and a server", True)):
        for active in (False, True):
            shares = run(partial(_shares, size, is_mirror, active), SEED, steps_max=10**9).value
            for name, share in shares.items():
                bound = {"bound": f">= {SHARE_MIN:.0%}", "met": share >= SHARE_MIN} if active else {}
                rows.append(Row(f"{name}, {volume}, {'active' if active else 'off'}", figure=f"{share:.0%}", **bound))
    about = f"the share of a 100 Mbit/s link with 60 ms round trips, for {size // MIB} MiB in blocks of 128 KiB"
    return Table("slow link", about, "wall", rows)


async def _shares(size: int, is_mirror: bool, active: bool) -> dict[str, float]:
    """Return the share of the link that each transfer used, including the time to open and close the file."""
    network = LimitedUplinks(ROUND_TRIP_SECONDS / 2, BYTES_PER_SECOND)
    server = Server("server", [Memory("brick")], listen_port=PORT, auth={"brick": "*"})
    remote = Client("far", remote_host="far", remote_port=PORT, remote_subvolume="brick")
    below = blame_mirror("mirror", [Memory("near"), remote]) if is_mirror else remote
    top = WriteBehind("behind", [ReadAhead("ahead", [below], active=active)], active=active)
    async with (
        volgraph.Graph(server, simulated(SEED, "far", network)),
        volgraph.open(top, seams=simulated(SEED, "client", network)) as volume,
    ):
        began = anyio.current_time()
        async with volume.open("/large", "w") as file:
            for _ in range(size // len(BLOCK)):
                await file.write(BLOCK)
        written = anyio.current_time()
        shares = {"write": size / BYTES_PER_SECOND / (written - began)}
        if not is_mirror:  # a mirror reads from the local brick
            async with volume.open("/large") as file:
                while await file.read(len(BLOCK)):
                    pass
            shares["read"] = size / BYTES_PER_SECOND / (anyio.current_time() - written)
    return shares
