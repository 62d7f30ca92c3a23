"""A cluster keeps notes on the roots of its children. Some must be on the disk before the next step."""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Translator
from volgraph.graph.keys import ITSELF_KEY

INTERNAL_PID = -1
"""The pid of calls that no application made."""
REFUSALS = (errno.EOPNOTSUPP, errno.EPERM, errno.EACCES, errno.EROFS)
"""With these errors a child says that it cannot store such xattrs. Then the cluster works without its notes."""
NEVER_SYNCED = (*REFUSALS, errno.EINVAL)
"""With these errors of a sync a child says that it has nothing to sync."""


async def synced(node: Translator) -> None:
    """Sync what stands on a child's root. A child that never syncs anything is used all the same."""
    call, root = Call(pid=INTERNAL_PID, xdata={ITSELF_KEY: 1}), Fd(ROOT_GFID, is_dir=True)
    await node.opendir(call, ROOT_LOC, root)
    try:
        await node.fsyncdir(call, root)
    except OSError as error:
        if error.errno not in NEVER_SYNCED:
            raise
    finally:
        node.release(root)
