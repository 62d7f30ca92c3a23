"""A mirror of two directories. mirror.vol and mirror.yaml define the same stack.

Run it with: python mirror.py [DIR]
DIR must contain the directories a and b. It defaults to /srv.
"""

import asyncio
import os
import sys

import volgraph
from volgraph.translators import Afr, Posix


def mirror(root: str = "/srv") -> Afr:
    return Afr("mirror", [Posix("a", directory=f"{root}/a"), Posix("b", directory=f"{root}/b")])


async def main(root: str = "/srv") -> None:
    async with volgraph.open(mirror(root)) as vol:
        await vol.write_bytes("/hello", b"world\n")
        print((await vol.read_bytes("/hello")).decode(), end="")


if __name__ == "__main__":
    if len(sys.argv) > 2:
        sys.exit("usage: python mirror.py [DIR], where DIR contains the directories a and b")
    asyncio.run(main(*map(os.path.abspath, sys.argv[1:])))
