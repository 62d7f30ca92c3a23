"""Plugins that send a request late. Those that delay choose the writes of `b"old"` by an application."""

import errno
import math

import anyio
import attrs

from volgraph.graph import Call, ReplyFuture, State, Translator


@attrs.define(eq=False)
class Delay(Translator):
    seconds: float = 15

    async def writev(self, call, fd, data, offset, flags=0):
        if data == b"old" and not call.internal:
            await anyio.sleep(self.seconds)
        return await self.child.writev(call, fd, data, offset, flags)


@attrs.define(eq=False, slots=False)
class Queue(Delay):
    """Hands a write to a worker, which sends it with a `Call` of its own."""

    async def start(self):
        self.inbox, outbox = anyio.create_memory_object_stream(math.inf)
        self.tasks.start_daemon(self.work(outbox))

    async def work(self, outbox):
        with self.inbox, outbox:
            async for reply, args in outbox:
                try:
                    reply.resolve(await super().writev(Call(), *args))
                except OSError as error:
                    reply.reject(error)

    async def writev(self, call, fd, data, offset, flags=0):
        if data != b"old" or call.internal:
            return await self.child.writev(call, fd, data, offset, flags)
        self.inbox.send_nowait((reply := ReplyFuture(), (fd, data, offset, flags)))
        return await reply


@attrs.define(eq=False)
class Retry(Translator):
    """Repeats any fop for as long as it fails with ENOTCONN."""

    errnos: list = attrs.field(init=False, factory=list)

    async def relay(self, fop, *args, **kwargs):
        while True:
            try:
                return await super().relay(fop, *args, **kwargs)
            except OSError as error:
                self.errnos.append(error.errno)
                if not self.retries(fop.__name__, error):
                    raise
            await self.pause()

    def retries(self, fop, error):
        return error.errno == errno.ENOTCONN

    async def pause(self):
        await anyio.sleep(4)


class RetryAnything(Retry):
    def retries(self, fop, error):
        return fop == "writev"


class RetryInTask(RetryAnything):
    def writev(self, *args):
        return self.tasks.start(self.relay(Translator.writev, *args))


class RetryWhenUp(Retry):
    async def pause(self):
        await super().pause()
        while self.child.state is not State.UP:
            await self.graph.next_change()


class Timeout(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        with anyio.fail_after(0.2):
            return await self.child.writev(call, fd, data, offset, flags)
