"""`Files`: the path-based API of a volume, for a translator to use on a node below it."""

from volgraph.errors import StrPath
from volgraph.graph import Call, Graph, Iatt, Loc, Translator
from volgraph.graph.graph import Branch
from volgraph.vfs.file_ops import VolumeFiles
from volgraph.vfs.front import path_call


class Files(VolumeFiles):
    """The file methods of `Volume` on any node of a running graph: `await Files(self.child).read_bytes("/a")`.

    Paths start at that node's root. Create the object in `start` or later, and keep it, because it caches directories.
    Its fops go directly to the node, so the translator that uses it does not see them.
    """

    _is_application = False

    def __init__(self, node: Translator, call: Call | None = None, umask: int = 0o022) -> None:
        """Act as the user, groups and pid of `call`, or as this process. `Call()` stands for root."""
        super().__init__(_graph_of(node).subgraph(node), umask)
        if call is not None:
            own = self._caller.call
            own.uid, own.gid, own.groups, own.pid = call.uid, call.gid, call.groups, call.pid

    @path_call
    async def locate(self, path: StrPath) -> Loc:
        """Return the `Loc` of a path, for use in a fop. A final symlink is not followed.

        Its gfid is `NULL_GFID` if the name is free. Raise ENOENT or ENOTDIR if the parent is not a directory.
        """
        return (await self._paths.place(path)).loc

    async def iatt(self, path: StrPath) -> Iatt:
        """Like `lstat`, but return an `Iatt`, which includes the gfid."""
        return await self._find(path, False)


def _graph_of(node: Translator) -> Graph:
    graph = node.graph
    while isinstance(graph, Branch):
        graph = graph.whole
    assert isinstance(graph, Graph)
    return graph
