"""Report unclean members to an afr above. A member is unclean if a power failure may have cost it unsynced data.

No other member of the unify has a copy of that data, but another replica of an afr above may. So the unify reports
itself as unclean (`SUSPECT_KEY`). The afr reads from its other children, heals the unify from them, and then clears the
flag on all members that are up. Without this, an unclean mirror below a unify would wait forever for its heal.
"""

from __future__ import annotations

from collections.abc import Mapping

from volgraph.graph import ROOT_GFID, ROOT_LOC, Acknowledged, Call, LookedUp, State, Translator, fan_out
from volgraph.graph.keys import SUSPECT_KEY

from ..one_reply import first_error
from .members import Members


async def shown(members: Members, call: Call, entry: LookedUp) -> LookedUp:
    """Return the reply to a lookup of the root, with `SUSPECT_KEY` in its xdata if any member is unclean.

    Only an afr reads the key, so lookups by applications skip the extra round trip.
    """
    if entry.iatt.gfid != ROOT_GFID or call.pid >= 0 or SUSPECT_KEY in (entry.xdata or {}):
        return entry
    outcomes = await members.ask_children(Translator.lookup, call, ROOT_LOC)
    if not any(SUSPECT_KEY in (outcome.value.xdata or {}) for outcome in outcomes if outcome.value is not None):
        return entry
    return LookedUp(entry.iatt, entry.postparent, {**(entry.xdata or {}), SUSPECT_KEY: 1})


async def end(members: Members, call: Call, values: Mapping[str, bytes]) -> Acknowledged:
    """Clear the unclean flag on all members that are up, after an afr above has healed them.

    A member that is down reports the flag again when it comes up. Applications get EPERM.
    """
    up = [node for node in members.nodes if node.state is State.UP]
    error = first_error(await fan_out(up, Translator.setxattr, call, ROOT_LOC, values))
    if error is not None:
        raise error
    return Acknowledged()
