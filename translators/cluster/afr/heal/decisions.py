"""The log of heal decisions: what a heal changes, on which replicas, from which source, and by which rule.

A brick knows the paths of its directories, but finding a file takes a tree walk. Neither a heal that holds locks nor a
waiting caller may be delayed by that, so a background task finds the paths and writes the lines, in order. Nothing is
queued or sent to a brick unless the level is enabled.
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from enum import Enum

from volgraph.graph import ROOT_GFID, Gfid, Loc, ReplyFuture, Translator
from volgraph.graph._attrs import define, field, frozen
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.translators.storage.base import unknown_path

from ..replica_set import ReplicaSet
from ..scan import path_of_directory, walk

log = get_logger("afr")

IS_MISSING = "it is missing there"


class Step(Enum):
    """What a heal does. A step that overwrites, moves or removes something is logged at INFO."""

    OVERWRITE = logging.INFO, "overwriting {path} on {sinks} from {source}"
    OVERWRITE_DATA = logging.INFO, "overwriting the contents of {path} on {sinks} from {source}"
    OVERWRITE_METADATA = logging.INFO, "overwriting the attributes of {path} on {sinks} from {source}"
    REMOVE = logging.INFO, "removing {path} on {sinks} to match {source}"
    MOVE_AWAY = logging.INFO, "moving {path} away on {sinks} to match {source}"
    MOVE_HERE = logging.INFO, "moving an entry to {path} on {sinks} to match {source}"
    MOVE = logging.INFO, "moving {origin} to {path} on {sinks} to match {source}"
    MARK_STALE = logging.INFO, "marking {path} on {sinks} as stale, in favour of {source}"
    MERGE = logging.INFO, "merging the directory {path} on {sinks} with that on {source}"
    SAVE = logging.INFO, "saving {path} on {sinks} as a conflict copy, in favour of {source}"
    DROP_DATA = logging.INFO, "dropping the contents of {path} on {sinks}, and keeping those on {source}"
    ADOPT = logging.INFO, "treating {path} on {sinks} as a version of the one on {source}"
    EXCLUDE = logging.INFO, "excluding {sinks} from a write to {path}, in favour of {source}"
    SET_ASIDE = logging.WARNING, "setting aside {path} on {sinks}"
    CHOOSE = logging.WARNING, "the copies of {path} differ; {source} is the source for {sinks}"
    CREATE = logging.DEBUG, "creating {path} on {sinks} from {source}"
    FILL_DATA = logging.DEBUG, "copying the contents of {path} to {sinks} from {source}"
    FILL_METADATA = logging.DEBUG, "copying the attributes of {path} to {sinks} from {source}"
    CONFIRM = logging.DEBUG, "keeping {path} on {sinks}"

    def __init__(self, level: int, template: str) -> None:
        self.level, self.template = level, template

    @property
    def is_logged(self) -> bool:
        return log.isEnabledFor(self.level)


@frozen
class Decision:
    step: Step
    loc: Loc
    sinks: frozenset[int]
    sources: frozenset[int]
    rule: str
    origin: Loc
    """Where a moved object was. Otherwise the same as `loc`."""

    @property
    def anchors(self) -> set[Gfid]:
        return {_anchor(self.loc), _anchor(self.origin)}


def _anchor(loc: Loc) -> Gfid:
    """Return the object whose path is needed to name `loc`."""
    return loc.parent if loc.name else loc.gfid


def _path_text(loc: Loc, paths: Mapping[Gfid, bytes]) -> str:
    path = paths.get(_anchor(loc)) or unknown_path(_anchor(loc))
    return os.fsdecode(os.path.join(path, loc.name) if loc.name else path)


@define(eq=False)
class HealLog:
    """Logs the heal decisions of one afr."""

    _afr: ReplicaSet
    _queue: deque[Decision] = field(init=False, factory=deque)
    _writer: ReplyFuture[None] | None = field(init=False, default=None)
    """Resolved when the queue is empty again."""

    def record(
        self,
        step: Step,
        loc: Loc,
        sinks: Collection[int],
        sources: Collection[int],
        rule: str,
        origin: Loc | None = None,
    ) -> None:
        """Log a step, unless it has no sinks. A `loc` with a parent and a name saves the tree walk."""
        if not sinks or not step.is_logged:
            return
        self._queue.append(Decision(step, loc, frozenset(sinks), frozenset(sources), rule, origin or loc))
        if self._writer is None:
            self._writer, work = ReplyFuture(), self._write_queue()
            self._afr.tasks.start_daemon(work)
            if not self._afr.tasks.runs(work):  # the graph is closing
                self.close()

    async def flush(self) -> None:
        """Wait until the recorded decisions are in the log."""
        if self._writer is not None:
            await self._writer

    def close(self) -> None:
        """Write the remaining decisions immediately, with gfids in place of paths."""
        while self._queue:
            self._write(self._queue.popleft(), {})
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.resolve(None)

    async def _write_queue(self) -> None:
        try:
            while decisions := list(self._queue):
                paths = await self._find_paths(decisions)
                while self._queue and self._queue[0].anchors <= paths.keys():
                    self._write(self._queue.popleft(), paths)
        except Exception:  # a bug in a child must not terminate the process; see `Faults`
            log.exception("%s: cannot find the paths of healed objects", self._afr.name)
        finally:
            self.close()

    async def _find_paths(self, decisions: Collection[Decision]) -> dict[Gfid, bytes]:
        """Return the path of each anchor, or `b""` if it has none. All files share one walk."""
        paths = dict[Gfid, bytes]()

        async def ask_brick(gfid: Gfid) -> None:
            await checkpoint()
            path = b"/" if gfid == ROOT_GFID else await path_of_directory(self._afr, gfid)
            paths[gfid] = path if path.startswith(b"/") else b""

        await run_concurrently(ask_brick, sorted({gfid for each in decisions for gfid in each.anchors}))
        if unknown := {gfid for gfid, path in paths.items() if not path}:
            replicas = {min(each.sources or each.sinks) for each in decisions if each.anchors & unknown}
            paths |= await self._search(unknown, replicas)
        return paths

    async def _search(self, gfids: set[Gfid], replicas: set[int]) -> dict[Gfid, bytes]:
        """Walk these replicas, or others if they are offline, until all `gfids` are found."""
        afr, found, directories = self._afr, dict[Gfid, bytes](), {ROOT_GFID: b"/"}

        def children() -> list[Translator]:
            return [afr.children[child] for child in sorted(replicas & afr.replicas.up or afr.replicas.up)]

        async for directory in walk(children, afr.replicas.own_call(), skips=skip_any_error):
            for entry in directory.entries:
                if (iatt := entry.iatt) is None:
                    continue
                if iatt.is_dir:
                    directories.setdefault(iatt.gfid, os.path.join(directories[directory.gfid], entry.name))
                if iatt.gfid in gfids:
                    found.setdefault(iatt.gfid, os.path.join(directories[directory.gfid], entry.name))
            if len(found) == len(gfids):
                break
        return found

    def _write(self, decision: Decision, paths: Mapping[Gfid, bytes]) -> None:
        action = decision.step.template.format(
            path=_path_text(decision.loc, paths),
            origin=_path_text(decision.origin, paths),
            sinks=self._names(decision.sinks),
            source=self._names(decision.sources) or "the volume",
        )
        log.log(decision.step.level, "%s: %s: %s", self._afr.name, action, decision.rule)

    def _names(self, replicas: Iterable[int]) -> str:
        return ", ".join(map(self._afr.replicas.name_of, sorted(replicas)))


def skip_any_error(child: Translator, error: OSError) -> bool:
    """Let a walk continue past a directory that a child cannot list."""
    log_ignored(log, error)
    return True
