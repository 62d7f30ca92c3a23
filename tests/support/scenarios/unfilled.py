"""A mirror that loses a disk while another is being filled."""

import shutil
from pathlib import Path

import anyio

import volgraph


def lose_majority(spec: Path) -> None:
    """Store /f on the bricks a, b and c beside `spec`. Then replace a, and unplug b before the fill."""

    async def accept() -> None:
        async with volgraph.open(spec) as vol:
            await vol.admin.accept("a")

    for name in "abc":
        spec.with_name(name).mkdir(exist_ok=True)
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/f", b"data")
    shutil.rmtree(spec.with_name("a"))
    spec.with_name("a").mkdir()
    anyio.run(accept)
    spec.with_name("b").rename(spec.with_name("unplugged"))
