"""Translators to put above one replica of a mirror."""

import errno

import attrs

from volgraph import Translator, fail
from volgraph.graph import Iatt
from volgraph.graph.xdata import CONTENT_KEY, MISSED_KEY, PRE_IMAGE_KEY

HEADER_BYTES = 16


def without(call, *keys):
    return call.with_xdata({key: value for key, value in (call.xdata or {}).items() if key not in keys} or None)


class NoJournal(Translator):
    """Behaves like a brick that knows nothing of the journal."""

    def relay(self, fop, call, *args):
        if fop.__name__ in ("getxattr", "removexattr") and args[1] == MISSED_KEY:
            raise fail(errno.ENODATA, args[1])
        return super().relay(fop, without(call, MISSED_KEY, PRE_IMAGE_KEY), *args)


class Header(Translator):
    """Stores each non-empty file behind a header, as most ciphers do."""

    def without_header(self, reply):
        changes = {}
        for field in attrs.fields(type(reply)):
            value = getattr(reply, field.name)
            if isinstance(value, Iatt) and value.is_file:
                changes[field.name] = value.replaced(size=max(value.size - HEADER_BYTES, 0))
            elif field.name == "entries":
                changes["entries"] = [self.without_header(entry) for entry in value]
        return attrs.evolve(reply, **changes)

    async def relay(self, fop, call, *args):
        args = list(args)
        if fop.__name__ in ("readv", "writev"):
            args[2] += HEADER_BYTES
        elif fop.__name__ == "rchecksum" or (fop.__name__ in ("truncate", "ftruncate") and args[1]):
            args[1] += HEADER_BYTES
        return self.without_header(await super().relay(fop, without(call, CONTENT_KEY), *args))
