"""Detection of directories that were moved out of one brick out of band.

The brick still finds the files in such a directory by gfid, so a write through the volume would modify files that the
user has put away. Once the brick has the directory again, each of them counts as renamed out of band and becomes a
separate file.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping

from volgraph.graph import Call, Loc, LookedUp, Outcome

from ..changelog import Kind
from ..replica_set import ReplicaSet
from .competing import lives_on
from .inspecting import inspect


async def has_left_with_its_folder(
    afr: ReplicaSet, call: Call, loc: Loc, outcomes: Mapping[int, Outcome[LookedUp]]
) -> bool:
    """Return whether a replica has the file of this name but not its parent, although it missed no change there."""
    without = {child for child, outcome in outcomes.items() if outcome.errno == errno.ESTALE} - afr.copies.unfilled
    files = {each.value.iatt.gfid for each in outcomes.values() if each.value is not None and each.value.iatt.is_file}
    if not without or len(files) != 1:
        return False
    parent = await inspect(afr, call, loc.parent)
    for copy in parent.copies.values():
        without -= {child for child in without if copy.record.pending[child][Kind.ENTRY]}
    return bool(without) and await lives_on(afr, files.pop(), without)
