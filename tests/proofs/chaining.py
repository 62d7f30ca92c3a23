"""Children that take several fops in one message, as a server of volgraph does, but without a network."""

import errno
from collections.abc import Sequence
from functools import partial

from volgraph.graph import Outcome, ReadyReply, Translator
from volgraph.graph.features import Step, features_of


def chaining(children: Sequence[Translator]) -> Sequence[Translator]:
    for child in children:
        offered = features_of(child)._replace(compound=partial(carried_out, child), native_server=True)
        child.features = partial(lambda offered, inherited: offered, offered)
        child._feature_source = None
    return children


def carried_out(child: Translator, steps: Sequence[Step]) -> ReadyReply[list[Outcome[object]]]:
    """Call the fops one after the other until one fails. The child must answer at once. If the connection breaks, the
    caller does not learn how far the child has come."""
    outcomes = []
    for fop, args in steps:
        try:
            answer = getattr(child, fop)(*args)
        except OSError as error:
            if error.errno == errno.ENOTCONN:
                raise
            outcomes.append(Outcome(child, error=error))
            break
        assert isinstance(answer, ReadyReply)
        outcomes.append(Outcome(child, answer.value))
    return ReadyReply(outcomes)
