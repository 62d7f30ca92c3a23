"""Large specs: the work is linear in the size, nothing recurses, and oversized input is refused."""

import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import pytest

from volgraph.volspec import SpecError, load, parse, parse_yaml, source

MANY = 2_000  # twice the default recursion limit


def chain(count: int) -> str:
    """A volfile in which each volume is the parent of the previous one."""
    volumes = ["volume v0\n  type storage/posix\n  option directory /srv/a\nend-volume\n"]
    volumes += [
        f"volume v{i}\n  type features/locks\n  option k v{i}\n  subvolumes v{i - 1}\nend-volume\n"
        for i in range(1, count)
    ]
    return "\n".join(volumes)


def wide(count: int) -> str:
    """A volfile in which one volume is the parent of all others."""
    volumes = [f"volume v{i}\n  type storage/memory\nend-volume\n" for i in range(count - 1)]
    names = " ".join(f"v{i}" for i in range(count - 1))
    return "\n".join([*volumes, f"volume top\n  type cluster/afr\n  subvolumes {names}\nend-volume\n"])


def undefined(count: int) -> str:
    """A volfile in which every child is undefined, but close to a defined name."""
    return "".join(f"volume v{i}\n type t\n subvolumes v{i}x\nend-volume\n" for i in range(count))


def reversed_chain(count: int) -> str:
    return "".join(f"volume v{i}\n type t\n subvolumes v{i - 1}\nend-volume\n" for i in range(count, 0, -1))


def garbage(count: int) -> str:
    return 'opton a `b "c\n' * (count // 2) + "volume a\n" + 'opton a\\ "d` `e"\n' * (count // 2)


def read(text: str) -> None:
    try:
        parse(text)
    except SpecError as error:
        str(error)


@contextmanager
def counting_calls() -> Iterator[list[int]]:
    """Count all Python and C calls in the block."""
    calls = [0]

    def count(frame: FrameType, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            calls[0] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("make", [chain, wide])
def test_parse_and_print_call_count_is_linear_in_volumes(make: Callable[[int], str]) -> None:
    counts = []
    for count in (100, 1000):
        text = make(count)
        with counting_calls() as calls:
            spec = parse(text)
            spec.to_vol()
            parse_yaml(spec.to_yaml())
        counts.append(calls[0])

    assert counts[1] <= 10.5 * counts[0]


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    """Keep the collector's passes over hundreds of thousands of words out of the measurements."""
    gc.disable()
    yield
    gc.enable()


def seconds(text: str) -> float:
    """The processor time that it takes to read a text."""
    start = time.process_time()
    read(text)
    return time.process_time() - start


def scales_within(large: str, small: str, factor: float, slack: float) -> bool:
    """Return whether `large` takes at most `factor` times as long as `small`, plus `slack` seconds.

    Other processes slow some runs down, so one good run of three is enough.
    """
    return any(seconds(large) < factor * seconds(small) + slack for _ in range(3))


@pytest.mark.nightly
@pytest.mark.parametrize("make", [chain, wide, undefined, reversed_chain, garbage])
def test_parse_time_is_subquadratic_in_volumes(make: Callable[[int], str]) -> None:
    small, large = make(1_000), make(10_000)

    assert scales_within(large, small, 35, 0.2)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "text",
    [
        "volume a type t option k " + '"a`" ' * 50_000,
        "volume a type t option k " + '"' * 100_001,
        "volume a type t option k " + "`\\" * 100_000,
        "volume a type t option k " + '"`\\"' * 50_000,
        "volume a type t option k " + "\\` " * 30_000,
        "volume a type t option k " + "${a" * 100_000,
        "volume a type t subvolumes " + "a " * 100_000,
        "volume a type t " + "x\n" * 50_000,
        "volume a type t subvolumes\n" + "opton\n" * 30_000,
        "volume " * 100_000,
        "end-volume\n" * 100_000,
        '"\n' * 100_000,
    ],
    ids=range(12),
)
def test_parse_time_of_hostile_input_scales_with_size(text: str) -> None:
    assert scales_within(text, text[: len(text) // 2], 4, 0.5)


@pytest.mark.parametrize("make", [chain, wide])
def test_huge_spec_round_trips_without_recursion(make: Callable[[int], str]) -> None:
    text = make(MANY)
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(stack_depth() + 60)
    try:
        spec = parse(text)
        again = parse(spec.to_vol())
    finally:
        sys.setrecursionlimit(limit)

    assert len(spec.volumes) == MANY
    assert again == spec


def test_yaml_parser_handles_thousands_of_volumes() -> None:
    text = "volumes:\n  v0: {type: storage/posix}\n"
    text += "".join(f"  v{i}: {{type: debug/trace, subvolumes: [v{i - 1}]}}\n" for i in range(1, MANY))

    spec = parse_yaml(text)

    assert (len(spec.volumes), spec.top) == (MANY, f"v{MANY - 1}")


def stack_depth() -> int:
    frame: FrameType | None = sys._getframe()
    depth = 0
    while frame is not None:
        frame, depth = frame.f_back, depth + 1
    return depth


def test_error_in_megabyte_line_is_rendered_briefly() -> None:
    text = "volume a type t option k " + "x" * 500_000 + " " + "y" * 500_000 + " option l m end-volume"

    with pytest.raises(SpecError) as caught:
        parse(text)

    (problem,) = caught.value.problems
    assert problem.position == (1, 500_027)
    assert len(problem.render()) < 1_000


def test_oversized_spec_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "large.vol"
    with path.open("wb") as file:
        file.truncate((64 << 20) + 1)

    with pytest.raises(SpecError, match=r"large\.vol:1:1: a spec of more than 67108864 bytes"):
        load(path)
    with pytest.raises(SpecError, match="a spec of more than 67108864 bytes"):
        parse_yaml("#" * (source.FILE_SIZE_MAX + 1))
