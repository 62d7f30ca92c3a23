"""Every stack behaves like a plain directory under random steps, as root and as an unprivileged user."""

import os
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.support.cases import nightly, nightly_except, soak
from tests.support.models.directory_mutants import (
    AppendUsesOffset,
    ReaddirSkipsEntry,
    RenameKeepsLinkCount,
    StaleResolveCache,
    TruncateKeepsData,
    TruncateKeepsMtime,
    UnlinkedFileUnreadable,
)
from tests.support.models.stacks import STACKS, Bricks, compare_as_user, compare_stack, going_offline
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.unprivileged import IN_MEMORY, USER, user_directory
from tests.support.strict_stacks import strict_volume
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc, Removed, ReplyFuture, Translator
from volgraph.testing.model.runner import Tally
from volgraph.translators import Memory, Posix

STEPS = 320
SOAK_STEPS = 10_000

type RecordProperty = Callable[[str, object], None]


@pytest.fixture
def base_dir(backend: str) -> Iterator[Path]:
    """A directory on disk, or on tmpfs (if available) for trio, so that both file systems are covered."""
    with user_directory(IN_MEMORY if backend == "trio" else None) as base_dir:
        yield base_dir


# --- correct stacks ---------------------------------------------------------------------------------------------------


SEEDED = {
    "memory": ("trio", 1),
    "posix, xattr": ("asyncio", 2),
    "posix, sidecar": ("asyncio", 3),
    "posix, threads": ("trio", 4),
    "posix below locks, index and trace": ("asyncio", 5),
    "posix behind client and server": ("trio", 6),
    "afr of two": ("asyncio", 7),
    "afr of three with two copies": ("asyncio", 8),
    "afr of two behind clients and servers": ("asyncio", 9),
    "afr of three, one goes offline": ("trio", 10),
    "unify": ("asyncio", 11),
    "recommended": ("asyncio", 12),
    "strict, served and degraded": ("asyncio", 13),
}
"""The event loop and the seed of each stack outside soak. In soak, a seed of None draws a new one."""
NIGHTLY = {
    "posix behind client and server",
    "posix below locks, index and trace",
    "afr of three with two copies",
    "afr of two behind clients and servers",
}


@pytest.mark.parametrize(
    ("name", "backend", "seed", "steps"),
    [
        *((nightly if name in NIGHTLY else pytest.param)(name, *SEEDED[name], STEPS) for name in SEEDED),
        *(soak(name, backend, None, SOAK_STEPS) for name, backend in product(STACKS, ["asyncio", "trio"])),
    ],
)
def test_stack_matches_plain_directory_under_random_steps(
    name: str, backend: str, steps: int, seed: int | None, base_dir: Path, record_property: RecordProperty
) -> None:
    tally = compare_stack(STACKS[name], base_dir, backend, steps, seed)

    record_property("model steps", f"{name}, {backend}: {tally}")
    assert tally.total >= steps


@pytest.mark.parametrize("name", ["posix behind client and server", "afr of two behind clients and servers"])
def test_missing_directory_is_reported_before_a_name_that_is_too_long(name: str, tmp_path: Path) -> None:
    path = b"d/" + b"n" * 256
    steps = [("mkdir", b"d", 0o755), ("stat", path), ("rmdir", b"d"), ("stat", path), ("makedirs", path + b"/e")]
    assert compare_stack(STACKS[name], tmp_path, "asyncio", 0, 0, replay=steps).total >= len(steps)


@pytest.mark.soak
@pytest.mark.parametrize("fops", [20, 40, 80, 160])
@pytest.mark.parametrize("copy", range(3))
def test_mirror_matches_directory_when_one_of_three_replicas_fails(
    copy: int, fops: int, tmp_path: Path, record_property: RecordProperty
) -> None:
    def stack(_: Bricks) -> Translator:
        copies: list[Translator] = [Memory(name) for name in "abc"]
        copies[copy] = going_offline("fall", [copies[copy]], fops_left=fops)
        return blame_mirror("mirror", copies)

    tally = compare_stack(stack, tmp_path, "asyncio", SOAK_STEPS // 4, None)

    record_property("model steps", f"afr of three, replica {copy} fails after {fops} fops: {tally}")


# --- with planted defects ---------------------------------------------------------------------------------------------

MUTANTS: dict[str, tuple[Callable[[], Translator], int]] = {
    "truncate keeps old data": (lambda: TruncateKeepsData("m"), 0),
    "rename mishandles the replaced file": (lambda: RenameKeepsLinkCount("m"), 5),
    "resumed listing skips an entry": (lambda: ReaddirSkipsEntry("s", [Memory("m")]), 2),
    "unlink destroys an open file": (lambda: UnlinkedFileUnreadable("l", [Memory("m")]), 5),
    "truncate keeps the mtime": (lambda: TruncateKeepsMtime("f", [Memory("m")]), 6),
    "append uses the offset": (lambda: AppendUsesOffset("o", [Memory("m")]), 3),
    "stale entry cache": (lambda: StaleResolveCache("r", [Memory("m")]), 1),
}
"""Each planted bug, with a seed that finds it quickly."""
OPEN = ("open", 0, b"a", "w+b", 0o644)
REVEALING_STEPS = {
    "truncate keeps old data": [OPEN, ("write", 0, b"data"), ("ftruncate", 0, 1), ("ftruncate", 0, 4)],
    "rename mishandles the replaced file": [OPEN, ("write_bytes", b"b", b"data"), ("rename", b"b", b"a")],
    "resumed listing skips an entry": [
        OPEN,
        ("mkdir", b"b", 0o755),
        ("mkdir", b"c", 0o755),
        ("list_start", 1, b""),
        ("list_more", 1, 1),
    ],
    "unlink destroys an open file": [OPEN, ("unlink", b"a")],
    "truncate keeps the mtime": [OPEN, ("futime", 0, 1, 0), ("ftruncate", 0, 5)],
    "append uses the offset": [("open", 0, b"a", "a+b", 0o644), ("pwrite", 0, b"data", 1)],
    "stale entry cache": [
        ("mkdir", b"d", 0o755),
        ("write_bytes", b"d/f", b""),
        ("link", b"d/f", b"b"),
        ("unlink", b"b"),
    ],
}


@pytest.mark.parametrize("defect", MUTANTS)
def test_planted_bug_is_detected(defect: str, tmp_path: Path) -> None:
    (mutant, _), steps = MUTANTS[defect], repr(REVEALING_STEPS[defect])
    with pytest.raises(testing.CheckFailed):
        testing.check_against_directory(brick=mutant, temp_dir=tmp_path, replay=steps)
    testing.check_against_directory(temp_dir=tmp_path, replay=steps)


@pytest.mark.parametrize("defect", nightly_except(MUTANTS, ci=["truncate keeps the mtime"]))
def test_planted_bug_is_found_and_shrunk_to_few_steps(defect: str, tmp_path: Path) -> None:
    mutant, seed = MUTANTS[defect]
    with pytest.raises(testing.CheckFailed) as caught:
        testing.check_against_directory(brick=mutant, temp_dir=tmp_path, examples=334, seed=seed)

    steps = eval(caught.value.replay)
    assert 2 <= len(steps) <= 8, caught.value
    with pytest.raises(AssertionError):
        testing.check_against_directory(brick=mutant, temp_dir=tmp_path, replay=repr(steps))
    testing.check_against_directory(temp_dir=tmp_path, replay=repr(steps))


def test_directory_check_reports_unexpected_exception(tmp_path: Path) -> None:
    class Buggy(Translator):
        def statfs(self, call: Call, loc: Any) -> Any:
            raise ZeroDivisionError

    with pytest.raises(AssertionError, match="the stack raised ZeroDivisionError"):
        testing.check_against_directory(
            lambda brick: Buggy("b", [brick]), temp_dir=tmp_path, replay=repr([("statvfs", b"")])
        )


def test_directory_check_reports_hanging_translator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck(Translator):
        def statfs(self, call: Call, loc: Any) -> Any:
            return ReplyFuture()

    monkeypatch.setattr("volgraph.testing.model.runner.SECONDS_MAX", 0.05)
    with pytest.raises(AssertionError, match="did not finish in"):
        testing.check_against_directory(
            lambda brick: Stuck("b", [brick]), temp_dir=tmp_path, replay=repr([("statvfs", b"")])
        )


# --- as an ordinary user ---------------------------------------------------------------------------------------------


def fill(directory: Path, owner: tuple[int, int], foreign: tuple[int, int]) -> None:
    """Populate a future brick with entries of many modes, owned by its user and by another."""
    directory.mkdir()
    for who, ids in (("mine", owner), ("theirs", foreign)):
        for mode in (0o644, 0o444, 0o400, 0o600, 0o000):
            file = directory / f"{who} {mode:o}"
            file.write_bytes(b"0123456789")
            os.chown(file, *ids)
            file.chmod(mode)
        os.link(directory / f"{who} 644", directory / f"{who} twin")
        for mode in (0o755, 0o555, 0o777, 0o700):
            subdirectory = directory / f"{who} folder {mode:o}"
            subdirectory.mkdir()
            (subdirectory / "a").write_bytes(b"INSIDE")
            os.chown(subdirectory / "a", *ids)
            os.chown(subdirectory, *ids)
            subdirectory.chmod(mode)
        os.symlink("a", directory / f"{who} link")
        os.mkfifo(directory / f"{who} fifo")
        for name in ("link", "fifo"):
            os.chown(directory / f"{who} {name}", *ids, follow_symlinks=False)
    os.chown(directory, *owner)


def populated_pairs(base_dir: Path, pairs: int) -> dict[str, Any]:
    """Prepare `pairs` identical bricks and directories, one pair for each list of steps."""
    foreign = (0, 0) if AS_ROOT else (USER.pw_uid, USER.pw_gid)
    for number in range(pairs):
        for side in ("plain", "brick"):
            fill(base_dir / f"{side}-{number}", (USER.pw_uid, USER.pw_gid), foreign)
    plain, bricks = iter(range(pairs)), iter(range(pairs))
    return {
        "stack": lambda _: Posix("brick", directory=str(base_dir / f"brick-{next(bricks)}")),
        "directory": lambda: base_dir / f"plain-{next(plain)}",
    }


@pytest.mark.parametrize(("steps", "seed"), [(STEPS, 1), soak(SOAK_STEPS, None)])
@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
def test_unprivileged_brick_matches_plain_directory(
    backend: str, steps: int, seed: int | None, base_dir: Path, record_property: RecordProperty
) -> None:
    report = compare_as_user(lambda bricks: bricks.posix(), base_dir, backend, steps, seed)

    record_property("model steps", f"posix, ordinary user, {backend}: {report}")


@pytest.mark.parametrize("state", [soak("healthy"), "degraded"])
@pytest.mark.parametrize("backend", ["trio"])
def test_strict_mirror_of_ordinary_user_matches_directory(backend: str, state: str, base_dir: Path) -> None:
    def stack(bricks: Bricks) -> Translator:
        return strict_volume([bricks.posix() for _ in range(3)], state)

    compare_as_user(stack, base_dir, backend, STEPS, 1)


@pytest.mark.parametrize(("steps", "seed", "pairs"), [(STEPS, 1, 40), soak(SOAK_STEPS, None, 300)])
@pytest.mark.parametrize("backend", [soak("asyncio"), "trio"])
def test_unprivileged_brick_with_foreign_files_matches_directory(
    backend: str, steps: int, seed: int | None, pairs: int, base_dir: Path, record_property: RecordProperty
) -> None:
    report = compare_as_user(
        workdir=base_dir, backend=backend, steps=steps, seed=seed, **populated_pairs(base_dir, pairs)
    )

    record_property("model steps", f"posix, ordinary user, files of others, {backend}: {report}")


class Trash(Translator):
    """Renames an unlinked file to `/.trash`."""

    async def unlink(self, call, loc, xflags=0):
        moved = await self.child.rename(call, loc, Loc(parent=ROOT_GFID, name=b".trash"))
        return Removed(moved.pre_old_parent, moved.post_old_parent)


def test_intended_differences_can_be_excluded_from_directory_check() -> None:
    def check_without(*left_out: str) -> Tally:
        steps = [("write_bytes", b"a", b"A"), ("link", b"a", b"b"), ("unlink", b"a"), ("listdir", b"")]
        without = dict.fromkeys(left_out, "a trash can")
        return testing.check_against_directory(lambda disk: Trash("trash", [disk]), replay=repr(steps), without=without)

    assert str(check_without("/.trash", "nlink")).endswith("\nskipped /.trash: a trash can\nskipped nlink: a trash can")
    assert "unlink" not in check_without("/.trash", "unlink").steps
    for insufficient in ("/.trash", "nlink"):
        with pytest.raises(AssertionError):
            check_without(insufficient)
    with pytest.raises(ValueError, match="the nearest is 'unlink'"):
        check_without("unlnk")
