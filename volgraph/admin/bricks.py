"""Bricks that cannot keep file owners or are full, whether they are local or behind servers."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from volgraph.graph import Graph, Translator, host
from volgraph.graph.admin import LocalDisk, find_all
from volgraph.graph.logs import get_logger, warn_lines
from volgraph.graph.status import Code, Impact, Problem, Remedy, SpecWords
from volgraph.graph.status.probe import probe, status_of
from volgraph.graph.status.text import lines
from volgraph.graph.status.tree import NodeStatus, nodes_of

log = get_logger()

NO_OWNERS = "no-owners"
POLL_SECONDS = 10.0


class Brick(NamedTuple):
    status: NodeStatus
    clients: tuple[str, ...]
    """The names of the clients that lead to it, outermost first."""

    @property
    def leaf(self) -> str:
        """The name of the node that represents it in this process."""
        return self.clients[0] if self.clients else self.status.name

    def __str__(self) -> str:
        return " at the server of ".join(dict.fromkeys((self.status.name, *reversed(self.clients))))


def bricks_in(tree: NodeStatus, clients: tuple[str, ...] = ()) -> Iterator[Brick]:
    for node in nodes_of(tree):
        if node.behind is not None:
            yield from bricks_in(node.behind, (*clients, node.name))
        elif not node.children:
            yield Brick(node, clients)


async def query_bricks(nodes: Iterable[Translator]) -> list[Brick]:
    """Probe the disks and servers among the nodes of a running graph. Object stores charge for requests."""
    leaves = [node for node in nodes if not node.below and (node.remote or find_all([node], LocalDisk))]
    probes = await probe(leaves)
    return [brick for leaf in leaves for brick in bricks_in(status_of(leaf, {}, probes))]


def owner_problems(bricks: Iterable[Brick], *, shared: bool = False) -> Iterator[Problem]:
    """Yield a notice for each brick that is known not to keep owners.

    An ordinary user's own brick gives that user's files the right owner, so it counts only if the volume is `shared`.
    """
    user = host.geteuid()
    for brick in bricks:
        uid = brick.status.uid
        is_own = uid != 0 and (uid == user or not brick.clients)
        if brick.status.keeps_owners is not False or (is_own and not shared):
            continue
        why = f"it runs as uid {uid}, which will own all its files" if uid else "it runs as a restricted root"
        process = f"the server of {brick.clients[-1]}" if brick.clients else "volgraph"
        needs = "" if uid else " with CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER and CAP_FSETID, and all uids mapped"
        remedy = Remedy(f"to store files of several users, run {process} as root{needs}")
        yield Problem(NO_OWNERS, brick.leaf, f"{brick} cannot keep file owners: {why}", (remedy,), Impact.NOTICE)


def _space_problems(brick: Brick) -> Iterator[Problem]:
    status = brick.status
    if status.out_of_inodes or status.has(Code.FULL) or (status.size and status.free == 0):
        fact = f"{brick} has no free inodes" if status.out_of_inodes else f"{brick} is full"
        yield Problem(Code.FULL, brick.leaf, fact, (Remedy.run("to see what it misses", "status"),))


class BrickLog:
    """Logs each problem of a brick once, until it has ended. A mirror hides a full replica from applications."""

    def __init__(self, spec: SpecWords, *, shared: bool) -> None:
        self._spec, self._shared = spec, shared
        self._logged = dict[str, set[str]]()
        """The codes of each brick's problems at its last reply."""

    async def check(self, graph: Graph) -> None:
        for brick in await query_bricks(graph.nodes):
            if brick.status.free is None:
                continue  # it has not replied
            problems = [*_space_problems(brick), *(owner_problems([brick], shared=True) if self._shared else ())]
            before = self._logged.get(str(brick), set())
            self._logged[str(brick)] = codes = {problem.code for problem in problems}
            for problem in problems:
                if problem.code not in before:
                    warn_lines(log, lines(problem, spec=self._spec))
            if Code.FULL in before - codes:
                log.warning("%s has free space again", str(brick))

    def start(self, graph: Graph) -> None:
        """Check the bricks periodically, for as long as the graph runs."""
        graph.tasks.start_daemon(self._poll(graph))

    async def _poll(self, graph: Graph) -> None:
        while True:
            await graph.seams.clock.sleep(POLL_SECONDS)
            await self.check(graph)
