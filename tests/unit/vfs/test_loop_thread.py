"""A signal handler interrupts the thread that waits for a call."""

import asyncio
import signal
import threading

import pytest

from volgraph.vfs.portal import LoopThread


@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="cannot signal a thread")
@pytest.mark.parametrize("kind", [TimeoutError, InterruptedError, RuntimeError, LookupError])
def test_exception_in_signal_handler_cancels_running_call(kind):
    """Otherwise an interrupted write would run concurrently with the next one."""
    ends, ended, waiting = [], threading.Event(), threading.get_ident()

    def handler(*_):
        raise kind

    async def work():
        try:
            asyncio.get_running_loop().call_soon(signal.pthread_kill, waiting, signal.SIGUSR1)
            await asyncio.sleep(60)
        except BaseException as error:
            ends.append((type(error), threading.current_thread().name))
            ended.set()
            raise

    loop, usual = LoopThread(), signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(kind):
            loop.wait(work)
        assert ended.wait(30)
        assert ends == [(asyncio.CancelledError, "volgraph")]
    finally:
        signal.signal(signal.SIGUSR1, usual)
        loop.stop()
