"""Every stack answers like a plain directory: random steps, as root and as an ordinary user."""

import os
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.support.cases import soak
from tests.support.models.directory_mutants import (
    ForgetsTheReplaced,
    ForgetsTheTime,
    KeepsOldBytes,
    LosesTheUnlinked,
    MovesTheOffset,
    RemembersNames,
    SkipsWhenGoingOn,
)
from tests.support.models.stacks import STACKS, Bricks, Falling, as_user, play
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.ordinary_user import IN_MEMORY, USER, users_folder
from tests.support.strict_stacks import strict_volume
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc, Removed, ReplyFuture, Translator
from volgraph.testing.model.runner import Tally
from volgraph.translators import Afr, Memory, Posix

STEPS = 320
STEPS_OF_A_SOAK = 10_000

Say = Callable[[str, object], None]


@pytest.fixture
def folder(backend: str) -> Iterator[Path]:
    """On a disk, or (trio) in memory, where there is such a file system: bricks live on both."""
    with users_folder(IN_MEMORY if backend == "trio" else None) as folder:
        yield folder


# --- without a difference --------------------------------------------------------------------------------------------


IN_CI = {
    "memory": ("trio", 1),
    "posix, xattr": ("asyncio", 2),
    "posix, sidecar": ("asyncio", 3),
    "posix, threads": ("trio", 4),
    "posix below locks, index and trace": ("asyncio", 5),
    "posix behind client and server": ("trio", 6),
    "afr of two": ("asyncio", 7),
    "afr of three with two copies": ("asyncio", 8),
    "afr of two behind clients and servers": ("asyncio", 9),
    "afr of three, one falls": ("trio", 10),
    "unify": ("asyncio", 11),
    "strict": ("asyncio", 12),
}
"""The event loop and the seed of each stack that CI runs. In soak, a seed of None draws a new one."""


@pytest.mark.parametrize(
    ("name", "backend", "seed", "steps"),
    [
        *((name, *IN_CI[name], STEPS) for name in IN_CI),
        *(soak(name, backend, None, STEPS_OF_A_SOAK) for name, backend in product(STACKS, ["asyncio", "trio"])),
    ],
)
def test_a_stack_answers_like_a_plain_directory(
    name: str, backend: str, steps: int, seed: int | None, folder: Path, record_property: Say
) -> None:
    tally = play(STACKS[name], folder, backend, steps, seed)

    record_property("model steps", f"{name}, {backend}: {tally}")
    assert tally.total >= steps


@pytest.mark.soak
@pytest.mark.parametrize("fops", [20, 40, 80, 160])
@pytest.mark.parametrize("copy", range(3))
def test_a_mirror_answers_like_a_plain_directory_whenever_one_of_three_falls(
    copy: int, fops: int, tmp_path: Path, record_property: Say
) -> None:
    def stack(_: Bricks) -> Translator:
        copies: list[Translator] = [Memory(name) for name in "abc"]
        copies[copy] = Falling("fall", [copies[copy]], fops_left=fops)
        return Afr("mirror", copies)

    tally = play(stack, tmp_path, "asyncio", STEPS_OF_A_SOAK // 4, None)

    record_property("model steps", f"afr of three, copy {copy} falls after {fops} fops: {tally}")


# --- with planted defects ---------------------------------------------------------------------------------------------

MUTANTS: dict[str, tuple[Callable[[], Translator], int]] = {
    "a cut file keeps its old bytes": (lambda: KeepsOldBytes("m"), 0),
    "a rename forgets what it replaces": (lambda: ForgetsTheReplaced("m"), 5),
    "a listing leaves out a name when it goes on": (lambda: SkipsWhenGoingOn("s", [Memory("m")]), 2),
    "an open file is lost with its name": (lambda: LosesTheUnlinked("l", [Memory("m")]), 5),
    "cutting a file leaves its time as it was": (lambda: ForgetsTheTime("f", [Memory("m")]), 6),
    "appending heeds the offset": (lambda: MovesTheOffset("o", [Memory("m")]), 3),
    "names are told from memory": (lambda: RemembersNames("r", [Memory("m")]), 1),
}
"""Each with a seed that finds it soon."""


@pytest.mark.parametrize("defect", MUTANTS)
def test_a_planted_defect_is_found_and_shown_by_a_short_list_of_steps(defect: str, tmp_path: Path) -> None:
    mutant, seed = MUTANTS[defect]
    with pytest.raises(AssertionError) as caught:
        play(lambda _: mutant(), tmp_path, "asyncio", 20_000, seed)

    told = str(caught.value)
    steps = eval(told[told.index("replay=") + len("replay=") : -1])
    assert 2 <= len(steps) <= 8, told
    with pytest.raises(AssertionError):
        testing.like_a_directory(lambda brick: brick, brick=mutant, folder=tmp_path, replay=steps)
    testing.like_a_directory(lambda brick: brick, folder=tmp_path, replay=steps)


def test_what_a_translator_raises_that_is_no_oserror_is_a_difference(tmp_path: Path) -> None:
    class Buggy(Translator):
        def statfs(self, call: Call, loc: Any) -> Any:
            raise ZeroDivisionError

    with pytest.raises(AssertionError, match="the stack raised ZeroDivisionError"):
        testing.like_a_directory(lambda brick: Buggy("b", [brick]), folder=tmp_path, replay=[("statvfs", b"")])


def test_a_translator_that_never_answers_is_a_difference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck(Translator):
        def statfs(self, call: Call, loc: Any) -> Any:
            return ReplyFuture()

    monkeypatch.setattr("volgraph.testing.model.runner.SECONDS_MAX", 0.05)
    with pytest.raises(AssertionError, match="did not finish in"):
        testing.like_a_directory(lambda brick: Stuck("b", [brick]), folder=tmp_path, replay=[("statvfs", b"")])


# --- as an ordinary user ---------------------------------------------------------------------------------------------


def fill(directory: Path, owner: tuple[int, int], foreign: tuple[int, int]) -> None:
    """What a directory may hold that becomes a brick: of its user and of others, in every mode."""
    directory.mkdir()
    for who, whose in (("mine", owner), ("theirs", foreign)):
        for mode in (0o644, 0o444, 0o400, 0o600, 0o000):
            file = directory / f"{who} {mode:o}"
            file.write_bytes(b"0123456789")
            os.chown(file, *whose)
            file.chmod(mode)
        os.link(directory / f"{who} 644", directory / f"{who} twin")
        for mode in (0o755, 0o555, 0o777, 0o700):
            folder = directory / f"{who} folder {mode:o}"
            folder.mkdir()
            (folder / "a").write_bytes(b"INSIDE")
            os.chown(folder / "a", *whose)
            os.chown(folder, *whose)
            folder.chmod(mode)
        os.symlink("a", directory / f"{who} link")
        os.mkfifo(directory / f"{who} fifo")
        for name in ("link", "fifo"):
            os.chown(directory / f"{who} {name}", *whose, follow_symlinks=False)
    os.chown(directory, *owner)


def filled(folder: Path, pairs: int) -> dict[str, Any]:
    """A brick and a directory for each list of steps: both hold the same, some of it another owner's."""
    foreign = (0, 0) if AS_ROOT else (USER.pw_uid, USER.pw_gid)
    for number in range(pairs):
        for side in ("plain", "brick"):
            fill(folder / f"{side}-{number}", (USER.pw_uid, USER.pw_gid), foreign)
    plain, bricks = iter(range(pairs)), iter(range(pairs))
    return {
        "stack": lambda _: Posix("brick", directory=str(folder / f"brick-{next(bricks)}")),
        "directory": lambda: folder / f"plain-{next(plain)}",
    }


@pytest.mark.parametrize(("steps", "seed"), [(STEPS, 1), soak(STEPS_OF_A_SOAK, None)])
@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
def test_a_brick_of_an_ordinary_user_answers_like_that_users_directory(
    backend: str, steps: int, seed: int | None, folder: Path, record_property: Say
) -> None:
    told = as_user(lambda bricks: bricks.posix(), folder, backend, steps, seed)

    record_property("model steps", f"posix, ordinary user, {backend}: {told}")


@pytest.mark.parametrize("state", [soak("healthy"), "degraded"])
@pytest.mark.parametrize("backend", ["trio"])
def test_strict_mirror_of_ordinary_user_matches_directory(backend: str, state: str, folder: Path) -> None:
    def stack(bricks: Bricks) -> Translator:
        return strict_volume([bricks.posix() for _ in range(3)], state)

    as_user(stack, folder, backend, STEPS, 1)


@pytest.mark.parametrize(("steps", "seed", "pairs"), [(STEPS, 1, 40), soak(STEPS_OF_A_SOAK, None, 300)])
@pytest.mark.parametrize("backend", [soak("asyncio"), "trio"])
def test_a_directory_with_files_of_other_owners_is_served_as_it_is(
    backend: str, steps: int, seed: int | None, pairs: int, folder: Path, record_property: Say
) -> None:
    told = as_user(folder=folder, backend=backend, steps=steps, seed=seed, **filled(folder, pairs))

    record_property("model steps", f"posix, ordinary user, files of others, {backend}: {told}")


class Trash(Translator):
    """Moves what is removed to one name in the root."""

    async def unlink(self, call, loc, xflags=0):
        moved = await self.child.rename(call, loc, Loc(parent=ROOT_GFID, name=b".trash"))
        return Removed(moved.pre_old_parent, moved.post_old_parent)


def test_what_differs_on_purpose_can_be_left_out() -> None:
    def tried(*left_out: str) -> Tally:
        steps = [("write_bytes", b"a", b"A"), ("link", b"a", b"b"), ("unlink", b"a"), ("listdir", b"")]
        without = dict.fromkeys(left_out, "a trash can")
        return testing.like_a_directory(lambda disk: Trash("trash", [disk]), replay=steps, without=without)

    assert str(tried("/.trash", "nlink")).endswith("\nskipped /.trash: a trash can\nskipped nlink: a trash can")
    assert "unlink" not in tried("/.trash", "unlink").steps
    for too_little in ("/.trash", "nlink"):
        with pytest.raises(AssertionError):
            tried(too_little)
    with pytest.raises(ValueError, match="the nearest is 'unlink'"):
        tried("unlnk")
