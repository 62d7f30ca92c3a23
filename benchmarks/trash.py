"""File operations through a trash, and `stat` through plugins that watch names, against the bare mirror."""

from collections.abc import Awaitable
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import volgraph
from benchmarks.measure import Contender, Scale, take_turns
from benchmarks.paths import LABELS, by_volume
from benchmarks.stacks import tmpfs_directory
from benchmarks.tables import Row, Table
from volgraph.graph import Call, Features, Loc, LookedUp, Translator
from volgraph.translators import Afr, Posix, Trash
from volgraph.translators.base import PathTracker

PEER = "the bare mirror"


class ForwardsLookup(Translator):
    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        return await self.child.lookup(call, loc)


class KeepsResolve(Translator):
    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]:
        return self.child.lookup(call, loc)

    def features(self, inherited: Features) -> Features:
        return inherited.only("resolve")


PLUGINS = {
    "a PathTracker": PathTracker,
    "a plugin that forwards lookup and keeps resolve": KeepsResolve,
    "a plugin that forwards lookup": ForwardsLookup,
}


def strict_pair(workdir: Path) -> Afr:
    """Return a mirror that has `resolve`, which the blame rules lack."""
    for name in "ab":
        (workdir / name).mkdir(parents=True)
    return Afr.recommended("mirror", [Posix(name, directory=str(workdir / name)) for name in "ab"])


async def trash(scale: Scale) -> Table:
    contenders = {}
    with TemporaryDirectory(prefix="volgraph-bench-", dir=tmpfs_directory()) as workdir:
        async with AsyncExitStack() as stack:
            for number, (name, cls) in enumerate({PEER: None, "trash": Trash, **PLUGINS}.items()):
                mirror = strict_pair(Path(workdir) / str(number))
                volume = await stack.enter_async_context(volgraph.open(cls("top", [mirror]) if cls else mirror))
                contenders[name] = Contender(by_volume(volume))
            await take_turns(scale.fewer(30), *contenders.values())
    bare, ours = contenders[PEER].results, contenders["trash"].results
    rows = [Row(LABELS[key], ours[key], PEER, bare[key]) for key in ("stat", "create", "read", "rename", "unlink")]
    rows += [Row(f"stat, {name}", contenders[name].results["stat"], PEER, bare["stat"]) for name in PLUGINS]
    return Table("trash", "files in a strict pair of local bricks, through features/trash", "cpu", rows)
