"""A fop that lacks a `return`, `await` or `async` raises a clear error where its reply is used."""

import re

import pytest

import volgraph
from volgraph import Translator, testing
from volgraph.translators import Memory, PassThrough


class NoReturn(Translator):
    async def writev(self, *args):
        await self.child.writev(*args)


class NoReturnInABranch(Translator):
    async def writev(self, call, fd, data, *rest):  # noqa: RET503
        if len(data) > 100:
            return await self.child.writev(call, fd, data, *rest)
        await self.child.writev(call, fd, data, *rest)


class NoReturnInAWith(Translator):
    async def writev(self, *args):
        with memoryview(b""):
            await self.child.writev(*args)


class NoReturnOfRelay(Translator):
    async def relay(self, fop, *args):  # noqa: RET503
        reply = await super().relay(fop, *args)
        if fop.__name__ != "writev":
            return reply


class NoAwait(Translator):
    async def writev(self, *args):
        return self.child.writev(*args)


class NoAsync(Translator):
    def writev(self, call, fd, data, *rest):
        self.written = data
        return bytes(data)


class NoAsyncNorReturn(Translator):
    def writev(self, call, fd, data, *rest):
        self.written = data


RETURN = [NoReturn, NoReturnInABranch, NoReturnInAWith, NoReturnOfRelay]


@pytest.mark.parametrize("over", [lambda node: node, lambda node: PassThrough("above", [node])])
@pytest.mark.parametrize(
    ("kind", "returned", "forgotten"),
    [
        *((kind, "None", "return") for kind in RETURN),
        (NoAwait, "a ReadyReply", "await"),
        (NoAsync, "a bytes", "async"),
        (NoAsyncNorReturn, "None", "async"),
    ],
)
def test_error_names_node_fop_and_missing_keyword(kind, returned, forgotten, over):
    message = (
        f"mine: writev of {kind.__name__} returned {returned}, and must return Written: is `{forgotten}` forgotten?"
    )
    top = over(kind("mine", [Memory("disk")]))
    with volgraph.open_sync(top) as volume, pytest.raises((AttributeError, TypeError), match=f"^{re.escape(message)}$"):
        volume.write_bytes("/x", b"1")


@pytest.mark.slow
def test_conformance_check_reports_missing_return():
    with pytest.raises(AssertionError, match="mine: writev of NoReturn returned None, and must return Written"):
        testing.check_conformance(lambda disk: NoReturn("mine", [disk]))


def test_unused_reply_may_be_missing():
    class Flushing(Translator):
        async def flush(self, *args):
            await self.child.flush(*args)

    with volgraph.open_sync(Flushing("mine", [Memory("disk")])) as volume:
        volume.write_bytes("/x", b"1")
        assert volume.read_bytes("/x") == b"1"


def test_fop_need_not_be_coroutine_function():
    class Plain(Translator):
        def writev(self, *args):
            return self.child.writev(*args)

    with volgraph.open_sync(Plain("mine", [Memory("disk")])) as volume:
        volume.write_bytes("/x", b"1")
        assert volume.read_bytes("/x") == b"1"
