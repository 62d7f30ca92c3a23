"""Off Linux, the kit reports or refuses what needs a real directory, and a seed gives the same run."""

import errno
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from volgraph import Translator, testing
from volgraph.graph import host
from volgraph.graph.runtime.seams import Pool
from volgraph.testing.simulation.plan import Go
from volgraph.testing.simulation.simulate import code
from volgraph.testing.translator import ON_DISK, STAGES
from volgraph.translators import Afr


class Plain(Translator):
    pass


def plain(child):
    return Plain("plain", [child])


@pytest.fixture
def not_linux(monkeypatch):
    monkeypatch.setattr(host, "IS_LINUX", False)


def test_result_lists_whole_and_partial_stages_as_left_out(not_linux):
    without = dict.fromkeys({*STAGES} - {*ON_DISK, "above-itself"}, "slow")

    stats = testing.check_translator(plain, without=without, examples=1)

    assert list(stats.passed) == ["above-itself"]
    assert stats.left_out.keys() - without.keys() == {"contracts-on-disk", "directory", "above-itself/directory"}
    assert "above-itself/directory" in str(stats)


@pytest.mark.parametrize(
    "check",
    [
        partial(testing.check_against_directory, plain),
        partial(testing.check_crash_safety, print, print),
        partial(testing.check_translator, plain, replay="contracts-on-disk"),
        partial(testing.check_translator, plain, replay="above-pool: [('mkdir', b'a', 0o755)]"),
    ],
    ids=lambda check: check.func.__name__,
)
def test_check_that_needs_a_directory_raises_enosys(not_linux, check):
    with pytest.raises(OSError, match="requires Linux") as caught:
        check()

    assert caught.value.errno == errno.ENOSYS


def test_printed_plan_names_its_errnos():
    faults = [testing.Fault(1.0, Go.SICK, "a", code=errno.EDQUOT)]
    source, runs = code(testing.History(0, "asyncio", testing.brick("a"), [], faults)), []

    names = {"brick": testing.brick, "Fault": testing.Fault, "Go": Go, "simulate": lambda *args, **_: runs.append(args)}
    exec(source, names)

    assert "errno.EDQUOT" in source
    assert runs[0][2] == faults


@pytest.mark.slow
def test_history_does_not_depend_on_the_groups_of_the_user(monkeypatch):
    def times(groups):
        monkeypatch.setattr(host, "getgroups", lambda: groups)
        stats = testing.check_consistency(partial(Afr, "mirror"), replay="0 one put x; 1 two put x; 2 one get x")
        return [each.returned for each in stats.story.played.done]

    assert times([]) == times(list(range(16)))


def test_pool_raises_on_every_call_if_no_thread_can_start(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))

    async def main():
        pool = Pool(threads=1)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="thread"):
                await pool.run(int)

    testing.run(main, 0)
