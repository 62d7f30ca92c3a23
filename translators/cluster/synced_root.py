"""Sync the metadata that a cluster stores on the roots of its children. Some must be durable before the next step."""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Translator
from volgraph.graph.keys import ITSELF_KEY

INTERNAL_PID = -1
"""The pid of internal calls."""
REFUSALS = (errno.EOPNOTSUPP, errno.EPERM, errno.EACCES, errno.EROFS)
"""Errors that mean a child cannot store such xattrs. The cluster then works without them."""
NEVER_SYNCED = (*REFUSALS, errno.EINVAL)
"""Errors from a sync that mean the child has nothing to sync."""


async def synced(node: Translator) -> None:
    """Sync the metadata on a child's root. A child that does not support syncing is still used."""
    call, root = Call(pid=INTERNAL_PID, xdata={ITSELF_KEY: 1}), Fd(ROOT_GFID, is_dir=True)
    await node.opendir(call, ROOT_LOC, root)
    try:
        await node.fsyncdir(call, root)
    except OSError as error:
        if error.errno not in NEVER_SYNCED:
            raise
    finally:
        node.release(root)
