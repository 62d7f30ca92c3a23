"""Server-side handling of `mknod` with inline file contents."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Sequence
from typing import Any

from volgraph.graph import Call, Translator, fail
from volgraph.graph.whole_files import CONTENTS_KEY

from .glusterfs_healers import HEALER_FOPS


def make_file(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    """Handle a `mknod`, or return None if it is an ordinary one.

    Raise EOPNOTSUPP if the call has inline contents and a translator in the volume needs to see every write.
    """
    if call.asked(CONTENTS_KEY) is not None and not volume.whole_files:
        raise fail(errno.EOPNOTSUPP, CONTENTS_KEY)
    return HEALER_FOPS["mknod"](volume, call, args)
