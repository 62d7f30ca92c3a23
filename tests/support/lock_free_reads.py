"""Count the reads of a strict mirror that its fast paths have answered, so that a test cannot pass on fallbacks."""

from collections import Counter
from contextlib import contextmanager
from unittest import mock

from volgraph.graph import Entries
from volgraph.graph.features import HintedLoc
from volgraph.graph.xdata import CONTENT_KEY
from volgraph.translators.cluster.afr.strict.listings import Lister
from volgraph.translators.cluster.afr.strict.lookups import NameReader
from volgraph.translators.cluster.afr.strict.reads import Reader

KINDS = "name", "path", "contents", "resolve", "data", "readdir", "readdirp", "listed attributes"
DEGRADED_KINDS = tuple(f"{kind} (degraded)" for kind in KINDS)
"""The same, while a replica is offline."""


def _lookup_kinds(result, call, loc):
    if result:
        yield "path" if isinstance(loc, HintedLoc) else "name"
        if result[0].ok and CONTENT_KEY in (result[0].reply.xdata or ()):
            yield "contents"


def _read_kinds(result, *_):
    if result and isinstance(result[1], Entries):
        yield from {"readdirp" if entry.iatt else "readdir" for entry in result[1].entries}
    elif result:
        yield type(result[1]).__name__.lower()


def _listed_kinds(failed, call, replica, listed):
    return ["listed attributes"] * (len(listed) - len(failed))


@contextmanager
def counting_lock_free_reads():
    """Yield a counter by kind, for all mirrors of this process."""
    counts, resolved = Counter(), NameReader._resolved

    def count(reader, kinds):
        counts.update(kind if reader._afr.replicas.all_online else f"{kind} (degraded)" for kind in kinds)

    def counting(owner, name, kinds_of):
        async def method(reader, *args, real=getattr(owner, name), **options):  # noqa: B008
            result = await real(reader, *args, **options)
            count(reader, kinds_of(result, *args))
            return result

        return mock.patch.object(owner, name, method)

    def counted_resolved(reader, *args):
        if (iatt := resolved(reader, *args)) is not None:
            count(reader, ["resolve"])
        return iatt

    with (
        counting(NameReader, "_conditional", _lookup_kinds),
        counting(Reader, "read_in_one_round", _read_kinds),
        counting(Lister, "_unconfirmed", _listed_kinds),
        mock.patch.object(NameReader, "_resolved", counted_resolved),
    ):
        yield counts
