"""A fault sweep runs coroutines without an event loop, and explains the errors of those that need one."""

import asyncio

import anyio
import pytest

from volgraph.testing.sweeps.harness import NO_LOOP, run_inline


@pytest.mark.parametrize("sleep", [asyncio.sleep, anyio.sleep], ids=["asyncio", "anyio"])
def test_sleep_without_event_loop_fails_with_hint(sleep):
    with pytest.raises(RuntimeError) as caught:
        run_inline(sleep(1))

    assert caught.value.__notes__ == [NO_LOOP]


@pytest.mark.anyio
async def test_error_inside_event_loop_gets_no_hint():
    async def fail():
        raise RuntimeError("bound to a different event loop")

    with pytest.raises(RuntimeError) as caught:
        run_inline(fail())

    assert not hasattr(caught.value, "__notes__")
