"""The checks for every translator, and the background task under virtual time."""

import anyio
from meter import Meter

import volgraph
from volgraph import testing
from volgraph.translators import Memory


def test_translator(tmp_path):
    testing.check_translator(lambda child: Meter("meter", [child], output=tmp_path / "totals"))


def test_reports_every_minute(tmp_path):
    async def main():
        top = Meter("meter", [Memory("brick")], output=tmp_path / "totals")
        async with volgraph.open(top, seams=testing.simulated(0)) as vol:
            await vol.write_bytes("/hello", b"hello")
            await anyio.sleep(150)
            assert (tmp_path / "totals").read_text() == "read 0, written 5\n" * 2

    testing.run(main, seed=0)
