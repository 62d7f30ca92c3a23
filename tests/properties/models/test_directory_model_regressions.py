"""Regressions that long runs of the directory model found, each as its shortest list of steps."""

from pathlib import Path

import pytest

from tests.support.cases import soak
from tests.support.models.stacks import STACKS, Bricks, compare_as_user, going_offline
from tests.support.rules import blame_mirror
from tests.support.storage.unprivileged import user_directory
from volgraph import testing
from volgraph.testing.model.steps import ModelStep
from volgraph.translators import Afr, Memory

LONG = b"long" * 64
"""A name that is one byte too long."""

AS_ANY_USER: dict[str, list[ModelStep]] = {
    "create with trailing slash through symlink to overlong name": [
        ("mkdir", b"d", 0o755),
        ("symlink", b"../" + LONG, b"d/b"),
        ("open", 2, b"d/b/", "w+b", 0o640),
    ],
    "create with trailing slash through dangling symlink": [
        ("symlink", b"n/n", b"a"),
        ("write_bytes", b"a/", b""),
    ],
    "remove xattr of unknown namespace": [("mkdir", b"d", 0o755), ("removexattr", b"d", "plain", False)],
    "mkdir with trailing dot": [("mkdir", b"a/.", 0o755), ("listdir", b"")],
    "new non-directory with trailing slash": [
        ("write_bytes", b"f", b""),
        ("link", b"f", b"a/"),
        ("symlink", b"f", b"b/"),
        ("mknod", b"c/", 0o600, 0),
        ("listdir", b""),
    ],
    "symlink to file with trailing slash": [
        ("write_bytes", b"f", b"A"),
        ("symlink", b"f/", b"a"),
        ("stat", b"a"),
        ("read_bytes", b"a"),
        ("write_bytes", b"a", b"B"),
        ("truncate", b"a", 0),
    ],
    "dangling symlink with trailing slash": [
        ("symlink", b"n/", b"a"),
        ("write_bytes", b"a", b"B"),
        ("read_bytes", b"a"),
    ],
    "remove or rename path ending in dots": [
        ("makedirs", b"a/b"),
        ("unlink", b"a/."),
        ("unlink", b"no/."),
        ("rmdir", b"a/b/.."),
        ("rmdir", b"no/."),
        ("rename", b"a/.", b"c"),
        ("rename", b"no/.", b"c"),
        ("rename", b"no/d", b"a/."),
    ],
    "rename overlong name to unresolvable path": [
        ("write_bytes", b"f", b""),
        ("rename", LONG, b"f/a"),
        ("rename", LONG, b"no/a"),
        ("rename", b"f/a", LONG),
    ],
    "entry replaced during listing": [
        ("open", 0, b"a", "ab", 0o600),
        ("write_bytes", b"b", b""),
        ("list_start", 1, b""),
        ("list_more", 1, 1),
        ("rename", b"b", b"a"),
    ],
    "utime of symlink that its own path traverses": [
        ("mkdir", b"a", 0o700),
        ("symlink", b"a", b"b"),
        ("utime", b"b/../b", 0, 981173106123456789, False),
    ],
}

ORDINARY_USER: dict[str, list[ModelStep]] = {
    "trailing dot in unsearchable directory": [
        ("mkdir", b"a", 0o400),
        ("lstat", b"a/."),
        ("scandir", b"a/."),
        ("symlink", b"b", b"a/."),
        ("open", 1, b"a/.", "r+b", 0o600),
    ],
    "create with trailing slash in unsearchable directory": [
        ("mkdir", b"a", 0o400),
        ("write_bytes", b"a/f/", b""),
        ("mkdir", b"a/f/", 0o755),
    ],
    "rename between forbidden and missing paths": [
        ("mkdir", b"a", 0o400),
        ("rename", b"a/../a", b"no/."),
        ("rename", b"no/a", b"a/../a"),
    ],
    "directory moved twice in unreadable parent": [
        ("makedirs", b"a/b"),
        ("chmod", b"a", 0o311),
        ("rename", b"a/b", b"a/c"),
        ("rename", b"a/c", b"a/..."),
        ("rename", b"a/...", b"a/.../b"),
        ("chmod", b"a", 0o755),
    ],
    "permissions revoked during listing": [
        ("mkdir", b"a", 0o755),
        ("write_bytes", b"a/f", b""),
        ("list_start", 0, b"a"),
        ("chmod", b"a", 0),
        ("list_more", 0, 300),
        ("chmod", b"a", 0o755),
    ],
}

REPLICA_FAILS: dict[str, list[ModelStep]] = {
    "in the middle of a listing": [
        ("mknod", b"f", 0o600, 0),
        ("link", b"f", b"n" * 255),
        ("list_start", 1, b""),
        ("list_more", 1, 300),
    ],
    "before an append": [("open", 0, b"f", "ab", 0o600), ("write", 0, b"A"), ("write", 0, b"B")],
}


@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
@pytest.mark.parametrize("name", STACKS)
def test_regression_steps_match_plain_directory(name: str, backend: str, tmp_path: Path) -> None:
    bricks = Bricks(tmp_path)
    for steps in AS_ANY_USER.values():
        testing.check_against_directory(
            brick=lambda: STACKS[name](bricks), backend=backend, temp_dir=tmp_path, replay=repr(steps)
        )


@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
@pytest.mark.parametrize("what", ORDINARY_USER)
def test_regression_steps_match_directory_as_unprivileged_user(what: str, backend: str) -> None:
    with user_directory() as directory:
        compare_as_user(lambda bricks: bricks.posix(), directory, backend, 0, None, replay=ORDINARY_USER[what])


@pytest.mark.parametrize("what", REPLICA_FAILS)
def test_mirror_matches_directory_when_replica_fails_at_any_fop(what: str, tmp_path: Path) -> None:
    fops_left = iter(range(20, 90))

    def mirror() -> Afr:
        copies = [Memory("a"), going_offline("fall", [Memory("b")], fops_left=next(fops_left)), Memory("c")]
        return blame_mirror("m", copies, read_subvolume="fall")

    for _ in range(70):
        testing.check_against_directory(brick=mirror, temp_dir=tmp_path, replay=repr(REPLICA_FAILS[what]))
