"""The explicit choice of a mirror's rules.

A mirror without options uses the strongest rules that it can. A test whose subject is the blame rules must therefore
ask for them, or it would silently run on the strict protocol. A bare `Afr` means that the test is about the plain
spelling, or that any mirror will do.
"""

from volgraph.translators import Afr
lazy from volgraph import testing

BLAME = {"strict-writes": "off"}
"""GlusterFS's form of the blame rules, as the options of a spec."""
BLAME_PAIR = {**BLAME, "quorum-type": "none"}
"""The same for two replicas, which otherwise need each other."""
STRICT = {"strict-writes": "on"}


def blame_mirror(name, children=(), **options):
    """Return an `Afr` that follows GlusterFS's form of the blame rules, unless `options` has `strict_writes`.

    As in GlusterFS, either replica of a pair then serves alone.
    """
    children = [*children]
    is_blame_pair = len(children) == 2 and options.get("strict_writes", False) is False
    quorum = {"quorum_type": "none"} if is_blame_pair else {}
    return Afr(name, children, **{"strict_writes": False, **quorum, **options})


def blame_plan(name, *children, **options):
    """Like `blame_mirror`, for the plan of a simulation."""
    return testing.afr(name, *children, **{"strict_writes": False, **options})
