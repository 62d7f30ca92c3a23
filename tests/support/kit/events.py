"""Build the events of a history for the consistency checkers."""

import attrs

from tests.support.rules import blame_plan
from volgraph.graph import Gfid
from volgraph.testing.simulation.history import Event
from volgraph.testing.simulation.plan import Do, brick

G, H = Gfid(b"g" * 16), Gfid(b"h" * 16)


MIRROR = blame_plan("mirror", brick("a"), brick("b"))


def completed_event(do: Do, called: float, returned: float, value: bytes | None = None, **fields: object) -> Event:
    event = Event("c", do, b"x", called, returned=returned, gfid=G, value=value, tried=True)
    return attrs.evolve(event, **fields)  # type: ignore[arg-type]
