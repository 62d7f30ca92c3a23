"""Children that accept compound requests, like a volgraph server, but without a network."""

import errno
from collections.abc import Sequence
from functools import partial

from volgraph.graph import Outcome, ReadyReply, Translator
from volgraph.graph.features import Step, features_of


def chaining(children: Sequence[Translator]) -> Sequence[Translator]:
    for child in children:
        offered = features_of(child)._replace(compound=partial(run_compound, child), native_server=True)
        child.features = partial(lambda offered, inherited: offered, offered)
        child._feature_source = None
    return children


def run_compound(child: Translator, steps: Sequence[Step]) -> ReadyReply[list[Outcome[object]]]:
    """Call the fops in order until one fails. The child must reply without suspending.

    After a disconnect, the caller does not learn which of them were executed.
    """
    outcomes = []
    for fop, args in steps:
        try:
            reply = getattr(child, fop)(*args)
        except OSError as error:
            if error.errno == errno.ENOTCONN:
                raise
            outcomes.append(Outcome(child, error=error))
            break
        assert isinstance(reply, ReadyReply)
        outcomes.append(Outcome(child, reply.value))
    return ReadyReply(outcomes)
