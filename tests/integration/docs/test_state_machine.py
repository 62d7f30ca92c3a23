"""The example of docs/reference/state-machine.md passes, and reports a stack that ignores fsync."""

import pytest

from tests.support.docs import code_blocks
from volgraph.testing import CheckFailed

((_, EXAMPLE),) = code_blocks("docs/reference/state-machine.md")
UNSAFE = """
from volgraph import Translator
from volgraph.graph import Changed

class NoSync(Translator):
    async def fsync(self, call, fd, datasync=0):
        return Changed()

class Unsafe(Mirror):
    def stack(self, bricks):
        return NoSync("no-sync", [super().stack(bricks)])
"""


@pytest.mark.parametrize("arguments", ["Mirror, examples=5", pytest.param("Mirror", marks=pytest.mark.soak)])
def test_state_machine_example_passes(arguments):
    names = {"__name__": "test_stack"}
    exec(EXAMPLE.replace("check_stack(Mirror)", f"check_stack({arguments})"), names)

    names["test_mirror"]()
    assert len(EXAMPLE.splitlines()) <= 30


def test_failure_names_invariant_and_steps_and_replays():
    names = {"__name__": "test_stack"}
    exec(EXAMPLE + UNSAFE, names)
    with pytest.raises(CheckFailed, match=r"(?s)^fsync-durable: .*after these steps:.*power_loss") as found:
        exec("check_stack(Unsafe)", names)
    with pytest.raises(CheckFailed) as replayed:
        exec(str(found.value).splitlines()[-1].removeprefix("replay: "), names)

    assert str(replayed.value) == str(found.value)
