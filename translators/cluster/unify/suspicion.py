"""A suspect member has lost its power, and perhaps data that was not synced yet (see afr/children/suspects.py).

No other member of a unify has a copy of such data, but another child of an afr above may have one. So the unify tells
the afr that the whole unify is suspect. The afr reads its other children, heals the unify from them, and then ends the
suspicion of all members that are up. Without this, a suspect pair below a unify would wait for ever for its heal.
"""

from __future__ import annotations

from collections.abc import Mapping

from volgraph.graph import ROOT_GFID, ROOT_LOC, Acknowledged, Call, LookedUp, State, Translator, fan_out
from volgraph.graph.keys import SUSPECT_KEY

from ..one_reply import first_error
from .members import Members


async def shown(members: Members, call: Call, entry: LookedUp) -> LookedUp:
    """The answer to a lookup of the root; `SUSPECT_KEY` is in its xdata if a member is suspect. Lookups of applications
    do without this round of calls, as only an afr reads the key."""
    if entry.iatt.gfid != ROOT_GFID or call.pid >= 0 or SUSPECT_KEY in (entry.xdata or {}):
        return entry
    outcomes = await members.ask_children(Translator.lookup, call, ROOT_LOC)
    if not any(SUSPECT_KEY in (outcome.value.xdata or {}) for outcome in outcomes if outcome.value is not None):
        return entry
    return LookedUp(entry.iatt, entry.postparent, {**(entry.xdata or {}), SUSPECT_KEY: 1})


async def end(members: Members, call: Call, values: Mapping[str, bytes]) -> Acknowledged:
    """An afr above has healed all members that are up. A member that is down will say again that it is suspect when it
    comes up. EPERM for applications."""
    up = [node for node in members.nodes if node.state is State.UP]
    error = first_error(await fan_out(up, Translator.setxattr, call, ROOT_LOC, values))
    if error is not None:
        raise error
    return Acknowledged()
