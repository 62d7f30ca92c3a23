"""Files that were put on the bricks, or changed there, out of band."""

import anyio
import pytest

import volgraph
from volgraph.translators import Afr, Posix


def mirror(a, b, **options):
    return Afr("m", [Posix("a", directory=str(a)), Posix("b", directory=str(b))], **options)


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda vol: vol.unlink("/only-a"), ["dir-a", "only-b"]),
        (lambda vol: vol.rename("/only-a", "/moved"), ["dir-a", "moved", "only-b"]),
        (lambda vol: vol.rmdir("/dir-a"), ["only-a", "only-b"]),
    ],
    ids=["unlink", "rename", "rmdir"],
)
def test_an_entry_that_only_a_blamed_replica_has_can_be_changed(a, b, change, left):
    (a / "only-a").write_text("a")
    (a / "dir-a").mkdir()
    (b / "only-b").write_text("b")

    async def main():
        async with volgraph.open(mirror(a, b)) as vol:
            await vol.read_bytes("/only-b")
            await change(vol)
            assert sorted(await vol.listdir("/")) == left
            assert (await vol.heal(verify=True)).clean
            assert sorted(await vol.listdir("/")) == left

    anyio.run(main)
