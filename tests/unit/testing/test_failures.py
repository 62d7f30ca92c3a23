"""`check_conformance` fails a translator that hides a brick's errors, and passes one that handles them."""

import errno
from contextlib import suppress

import anyio
import attrs
import pytest

from tests.support.rules import blame_mirror
from volgraph.graph import Changed, Data, Entries, Translator, Written, host, write_in_full
from volgraph.testing import check_conformance
from volgraph.testing.conformance.contents import failures
from volgraph.translators import Memory

FAILURES = failures.contracts


def swallowing(name, code, reply):
    async def fop(self, *args):
        try:
            return await getattr(self.child, name)(*args)
        except OSError as error:
            if error.errno != code:
                raise
            return reply

    return type("Swallows", (Translator,), {name: fop})


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOTCONN], ids=host.errorcode.get)
@pytest.mark.parametrize(
    ("fop", "reply", "expected"),
    [
        ("fsync", Changed(), "fsync_fails_if_every_brick_fails_it: fsync succeeded"),
        ("readv", Data(b"", None, True), "failed_read_is_not_reported_as_eof: contents"),
        ("readdir", Entries([], True), "failed_readdir_is_not_reported_as_empty_directory: readdir found"),
        ("readdirp", Entries([], True), "failed_readdir_is_not_reported_as_empty_directory: readdirp found"),
    ],
)
def test_swallowed_brick_error_is_detected(fop, reply, expected, code):
    with pytest.raises(AssertionError, match=f"1 of 4 .*\n  {expected}.* with {host.errorcode[code]}"):
        check_conformance(lambda disk: swallowing(fop, code, reply)("mine", [disk]), only=FAILURES)


class CountsAll(Translator):
    async def writev(self, call, fd, data, *args):
        return attrs.evolve(await self.child.writev(call, fd, data, *args), count=len(data))


def test_hidden_short_write_is_detected_above_mirror():
    with pytest.raises(AssertionError, match=r"1 of 4 .*\n  short_brick_write_is_completed_or_reported"):
        check_conformance(lambda disk: CountsAll("mine", [blame_mirror("mirror", [disk, Memory("b")])]), only=FAILURES)


class Completes(Translator):
    async def writev(self, *args):
        return await write_in_full(self.child, *args)


class Buffers(Translator):
    """Buffer writes until fsync, and serve reads from the buffer."""

    def __attrs_post_init__(self):
        self.kept = {}

    async def writev(self, call, fd, data, offset, flags=0):
        self.kept[fd.gfid] = bytes(data)
        return Written(len(data))

    async def readv(self, call, fd, size, offset, flags=0):
        return Data(self.kept[fd.gfid], None, True)

    async def fsync(self, call, fd, datasync=0):
        await write_in_full(self.child, call, fd, self.kept[fd.gfid], 0)
        return await self.child.fsync(call, fd, datasync)


class RetriesForever(Translator):
    """Retry forever, without a pause."""

    shielded = False

    async def relay(self, fop, *args):
        with anyio.CancelScope(shield=self.shielded):
            while True:
                with suppress(OSError):
                    return await super().relay(fop, *args)


class RetriesShielded(RetriesForever):
    shielded = True


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("cls", [Completes, Buffers, RetriesForever, RetriesShielded])
def test_translator_that_handles_brick_faults_passes(cls, backend, monkeypatch):
    monkeypatch.setattr("volgraph.testing.conformance.harness.FAULT_SECONDS_MAX", 0.01)
    check_conformance(lambda disk: cls("mine", [disk]), only=FAILURES, backend=backend)
