"""A call by path starts again after ESTALE, unless its change may have been applied."""

import errno

import pytest

import volgraph
from volgraph.graph import Translator, fail, outcome_unknown
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("is_unknown", [False, True])
async def test_only_refused_change_is_repeated_after_estale(is_unknown):
    errors = [outcome_unknown(fail(errno.ESTALE)) if is_unknown else fail(errno.ESTALE)]

    class FailsOnce(Translator):
        async def rmdir(self, call, loc, xflags=0):
            if errors:
                raise errors.pop()
            return await self.child.rmdir(call, loc, xflags)

    async with volgraph.open(FailsOnce("top", [Memory("disk")])) as vol:
        await vol.mkdir("/d")
        if is_unknown:
            with pytest.raises(OSError, check=lambda error: not volgraph.nothing_changed(error)):
                await vol.rmdir("/d")
        else:
            await vol.rmdir("/d")
        assert await vol.exists("/d") == is_unknown
