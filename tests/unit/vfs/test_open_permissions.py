"""The third argument of `open` is a mode, unlike that of the builtin."""

import stat

import pytest

import volgraph
from volgraph.translators import Memory


@pytest.mark.parametrize("size", [0, 1, 1024, 8192, 32768, 1_000_000])
def test_positional_buffer_size_warns_once_at_the_caller(size):
    with volgraph.open_sync(Memory("brick")) as vol:
        vol.write_bytes("/f", b"")
        with pytest.warns(UserWarning, match="permissions=") as caught:
            vol.open("/f", "rb", size).close()

    assert [each.filename for each in caught] == [__file__]


@pytest.mark.anyio
async def test_async_open_warns_and_applies_the_mode():
    async with volgraph.open(Memory("brick")) as vol:
        with pytest.warns(UserWarning, match="permissions="):
            opening = vol.open("/f", "wb", 0)
        async with opening:
            assert stat.S_IMODE((await vol.stat("/f")).st_mode) == 0


def test_keyword_and_usual_modes_do_not_warn():
    with volgraph.open_sync(Memory("brick")) as vol:
        vol.open("/keyword", "wb", permissions=0).close()
        vol.open("/usual", "wb", 0o600).close()

        assert [stat.S_IMODE(vol.stat(path).st_mode) for path in ("/keyword", "/usual")] == [0, 0o600]
