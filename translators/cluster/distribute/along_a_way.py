"""Look up a whole path in one round trip.

The directories on the path exist on all children. So the hashed child of the last name can verify them and look up that
name in the same message.
"""

from __future__ import annotations

import errno

from volgraph.graph import Call, LookedUp, Outcome, State
from volgraph.graph.ways import Way, look_along

from .children import Children, asking
from .finding import find, where_it_belongs
from .layouts import child_for


async def lookup_along(children: Children, call: Call, way: Way) -> LookedUp:
    """See `Translator.lookup_along`."""
    last = way[-1]
    directory = children.known.known(last.parent)
    hashed = None
    if len(way) > 1 and directory is not None and directory.layout is not None:
        hashed = child_for(directory.layout, children.hash_of(last.name))
    if hashed is None or hashed.state is not State.UP:
        return await look_along(children.node, call, way)
    told: Outcome[LookedUp] = Outcome(hashed)
    try:
        told.value = await hashed.lookup_along(asking(call), way)
    except FileNotFoundError as error:
        told.error = error
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return await look_along(children.node, call, way)
    if told.value is not None and (answer := where_it_belongs(children, hashed, told.value)) is not None:
        return answer
    return (await find(children, call, last, answers={hashed: told})).answer
