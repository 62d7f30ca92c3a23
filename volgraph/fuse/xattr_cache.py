"""A negative cache for the xattrs that `ls -l` queries, filled from the xdata of listings and lookups.

Most objects have none of them. Values are never cached: an xattr that exists is read with a getxattr.
"""

from attrs import define, field

from volgraph.graph import Gfid, Xdata
from volgraph.translators.storage.permissions import ACCESS, DEFAULT

from .inodes import KnownXattrs, Node, Nodes

LABEL = "security.selinux"
LS_KEYS = {ACCESS: 0, DEFAULT: 0, LABEL: 0}
"""The xattrs that `ls -l` queries for each entry, as the xdata that requests them."""


def ls_keys_in(xdata: Xdata | None) -> tuple[str, ...]:
    return tuple(key for key in LS_KEYS if key in xdata) if xdata else ()


@define(eq=False)
class XattrCache:
    """Stores each result in `Node.xattrs`."""

    _nodes: Nodes
    generation: int = field(init=False, default=0)
    """The number of setxattr requests that have ended. Read it before sending a request, and pass it to `store`."""

    def store(self, gfid: Gfid, xdata: Xdata | None, until: float, generation: int) -> None:
        """Cache the reply to a request for `LS_KEYS`, unless a setxattr may have overtaken it."""
        if generation == self.generation and (node := self._nodes.known(gfid)) is not None:
            node.xattrs = KnownXattrs(ls_keys_in(xdata), until)

    def invalidate(self, node: Node) -> None:
        """Discard a node's result after a setxattr, and all replies that are in flight."""
        self.generation += 1
        node.ask_again()
