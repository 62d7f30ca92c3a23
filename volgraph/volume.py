"""`Volume`: the files of an opened graph, as an application uses them.

Its methods are in four files: attributes in `volume_attributes`, names and directories in `volume_names`, open files in
`volume_files`; copying, healing and status are here. Their modules are imported on first use, as most programs need
none of them.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State
from volgraph.graph.futures import running_loop

from . import copying
from .attaching import owner_of
from .errors import StrPath, retry_stale
from .volume_files import VolumeFiles

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr.healing.report import HealReport
    from volgraph.translators.cluster.afr.healing.waiting import Waiting

    from . import healing
    from .copying import Choose, CopyCount, OnError, Progress
    from .health import Health
    from .status import NodeStatus, Probe


class Volume(VolumeFiles):
    """An opened graph: `async with volgraph.open("mirror.vol") as vol`. Any number of tasks may use one Volume.

    A path is str, bytes or PathLike, and begins at the root of the volume. Errors are OSError with an errno, and name
    the path. ENOTCONN: too few copies can be reached. EIO: no copy can be trusted, or the disk of a brick failed.
    """

    def __init__(self, graph: Graph, umask: int | None = None, label: str = "") -> None:
        """`umask` None: the umask of the process. With a `label`, errors name `label:path`."""
        if not isinstance(graph, Graph):
            raise TypeError(
                "a Volume is opened: write `async with volgraph.open(SPEC)`, or `with volgraph.open_sync(SPEC)`"
            )
        super().__init__(graph, umask, label)
        self._waiting: dict[str, Waiting] = {}
        self._probes: dict[str, Probe] = {}
        self._told: NodeStatus | None = None

    def __repr__(self) -> str:
        return f"<Volume {self._caller.volume_name!r}>"

    # --- trees -----------------------------------------------------------------------------------------------------

    async def copy_in(
        self,
        source: StrPath,
        path: StrPath,
        *,
        choose: Choose | None = None,
        progress: Progress | None = None,
        on_error: OnError | None = None,
    ) -> CopyCount:
        """Copy a local file, or a directory with everything below it, to `path`, as `cp -a` does. Modes, times,
        extended attributes, symlinks, hard links within the tree, holes, fifos and devices are kept; owners too if root
        copies.

        If `path` is a directory, it is filled; if it is a file, it is overwritten. If a file cannot be copied
        completely and the copy has made it, it is removed, because half a file looks whole. A file that was there
        before is left incomplete, and the error has a note that says so. It is not touched if the free space is known
        to be too small.

        `choose(path)` decides for each local path below `source` whether it is copied. `progress(path, bytes)` is
        called for each path that is done, with the bytes copied since the last call; for a long file several times.
        `on_error(error)` is called for each name that cannot be copied, and the copy goes on. Without `on_error` the
        first error ends the copy. EINVAL: a copy onto or into itself, or into a brick of the volume.
        """
        copy = copying.Copy(copying.LocalTree(), copying.VolumeTree(self), choose, progress, on_error)
        return await copy.run(os.fsdecode(source), os.fsdecode(path))

    async def copy_out(
        self,
        path: StrPath,
        target: StrPath,
        *,
        choose: Choose | None = None,
        progress: Progress | None = None,
        on_error: OnError | None = None,
    ) -> CopyCount:
        """Copy a file, or a directory with everything below it, to a local path, as `copy_in`. Below `target` no local
        symlink is followed."""
        copy = copying.Copy(copying.VolumeTree(self), copying.LocalTree(), choose, progress, on_error)
        return await copy.run(os.fsdecode(path), os.fsdecode(target))

    @asynccontextmanager
    async def mounted(
        self, directory: StrPath, *, cache: float = 1.0, read_only: bool = False, allow_other: bool = False
    ) -> AsyncIterator[str]:
        """Let every program use the volume as a directory: `async with vol.mounted("photos")`. The options are those of
        `volgraph mount`. On asyncio only.

        The thread of the event loop answers what is asked there. So it must not use the directory itself, nor start a
        program in it: it would wait for its own answer. `open_sync` has a thread of its own for that.
        """
        if running_loop() is None:
            raise OSError(errno.EOPNOTSUPP, "a volume can be mounted on asyncio only, and not on trio")
        from .mounting.mount import mounted

        place, spec = os.fsdecode(directory), self._caller.label or self.graph.top.name
        async with mounted(
            self.graph, place, source=spec, cache=cache, read_only=read_only, allow_other=allow_other
        ) as mount:
            yield mount.point.directory

    # --- state -----------------------------------------------------------------------------------------------------

    async def heal(
        self,
        path: StrPath = "/",
        full: bool = False,
        resolve: str | None = None,
        accept: str | None = None,
        *,
        verify: bool = False,
        discard: bool = False,
        join: bool = False,
        progress: healing.Progress | None = None,
        rate: float | None = None,
    ) -> HealReport:
        """Heal what is marked at or below `path`, in every afr of the graph. Returns when nothing more can be healed.

        Mirrors behind servers are healed too. A replica there that is offline or quarantined is reported as pending.

        `verify` (or `full`): compare everything, bytes too, not only what is marked.

        `resolve`: the version that counts in each conflict: `source=CHILD`, `newest`, `largest` or `majority`; a tie is
        refused. It changes nothing but conflicts. The other versions stay beside the file, as `x.conflict-CHILD-DATE`;
        with `discard` they are removed.

        `accept`: the name of a child to be filled from the others. The child may be kept out (a new, emptied or
        restored disk), or an empty copy beside a directory that was already full. ENOTEMPTY: the disk belongs to
        another mirror, and has files. With `join` they are joined with those of this one.

        `progress(report)` is called with each object as soon as it is healed, and after each step with what is left.
        The paths of some objects are found only at the end. EINVAL: no such child, or no such rule.

        `rate`: copy and compare at most so many bytes a second. Without it a heal is as fast as it can be, but leaves
        half of the time to callers that work with the mirror meanwhile. What other heals mend during the call is in the
        report, too.
        """
        if rate is not None and not rate > 0:
            raise OSError(errno.EINVAL, f"rate={rate}: write a number of bytes above 0")
        if (owner := owner_of(self.graph)) is not None:
            how = {"verify": verify or full, "resolve": resolve, "accept": accept, "discard": discard, "join": join}
            return await owner.heal(path, progress, rate=rate, **how)
        from . import healing

        decided = healing.decisions(self.graph, resolve, discard)
        old: Sequence[healing.OldNames] = ()
        if accept is not None:
            old = await healing.names_only_on(self.graph, accept)
            await healing.accept(self.graph, accept, join)
        report = await healing.heal(
            self, path, verify or full or accept is not None, decided, progress, rate or math.inf
        )
        if old:
            await healing.add_those_that_came_back(self.graph, old, report)
        self._waiting = await healing.waiting(self.graph.nodes)
        return report

    async def pending(self, path: StrPath = "/") -> HealReport:
        """What is still to be healed at or below `path`: with names, and with the versions of each conflict. Nothing is
        changed. ENOENT."""
        if (owner := owner_of(self.graph)) is not None:
            return await owner.pending(path)
        from . import healing

        await self._require(path)
        reports = await healing.pending(self.graph)
        self._waiting = await healing.waiting(self.graph.nodes)
        return healing.narrowed(await healing.explained(self.graph, reports), path)

    @retry_stale
    async def _require(self, path: StrPath) -> None:
        from .healing import require_path

        await require_path(self.graph, path)

    async def probe(self) -> NodeStatus:
        """Ask every brick that is up for its latency and space, then return `status()`. Values that a brick does not
        send within five seconds are None."""
        if (owner := owner_of(self.graph)) is not None:
            self._told = await owner.status()
            return self._told
        from .probing import probe

        self._probes = await probe(self.graph.nodes)
        return self.status()

    def status(self) -> NodeStatus:
        """The graph from the top down, each node with its state. The number of objects to heal is that of the last
        `pending()` or `heal()`; latency and space are those of the last `probe()`. Before that they are None.

        If another program has the disks, this is what that program answered to the last `probe()`."""
        if self._told is not None and self.graph.top.state is State.UP:
            return self._told
        from .status import status_of

        return status_of(self.graph.top, self._waiting, self._probes)

    async def health(self, spec: str = "") -> Health:
        """Is all well, and what does a person type if not? Every node is asked now. `spec`: the name of the spec in the
        commands, as the person has typed it."""
        from .health import health_of
        from .shell_words import spec_words

        return await health_of(self.graph, spec or self._caller.label or spec_words(self.graph).name)
