"""Random steps give the same results and the same final tree on a mount as in a plain directory."""

import fcntl
import mmap
import os
import random
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs
import pytest

from tests.support.cases import soak, soak_except
from tests.support.commands import command
from tests.support.gluster.mounts import STACKS, Mounted, mounted, served, stack_mounted
from tests.support.gluster.volfiles import volume

pytestmark = pytest.mark.usefixtures("on_tmpfs")

NAMES = ("a", "b", "c", "d/a", "d/b", "d/e/a", "d", "d/e", "f")
SIZE_MAX = 300_000

MOUNTS = soak_except(
    [f"{stack}, cache {cache}" for stack in STACKS for cache in ("0", "1", "1,nocto", "600,nocto")],
    ci=["a disk and a server, cache 1", "recommended disks, cache 1"],
    nightly=["disks, cache 0", "disks, cache 1", "a unify of mirrors, cache 0"],
)


@pytest.fixture(scope="module", params=MOUNTS)
def mount(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    stack, cache = request.param.split(", cache ")
    with stack_mounted(stack, tmp_path_factory.mktemp("random"), "-o", f"cache={cache}") as running:
        yield running


@attrs.define(eq=False)
class Player:
    """Makes the same steps as another one with the same seed, in its own directory."""

    root: Path
    random: random.Random
    files: list[int] = attrs.field(factory=list)

    def step(self) -> object:
        """Make a random call, and return its result or errno."""
        call: Callable[[], object] = self.random.choice(PATH_STEPS if self.random.random() < 0.5 else FD_STEPS)(self)
        try:
            return call()
        except OSError as error:
            return error.errno

    def name(self) -> Path:
        return self.root / self.random.choice(NAMES)

    def file(self) -> int:
        return self.random.choice(self.files) if self.files else -1

    def range(self) -> tuple[int, int]:
        return self.random.choice((0, 4096, self.random.randrange(SIZE_MAX))), self.random.choice((1, 4096, 70_000))

    # --- names: each chooses its arguments, and returns the call ------------------------------------------------------

    def open(self) -> Callable[[], object]:
        flags = self.random.choice((os.O_RDWR, os.O_RDONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_TRUNC))
        flags |= self.random.choice((0, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_EXCL))
        path = self.name()

        def call() -> None:
            self.files.append(os.open(path, flags, 0o640))

        return call

    def rename(self) -> Callable[[], object]:
        old, new = self.name(), self.name()
        return lambda: os.rename(old, new)

    def link(self) -> Callable[[], object]:
        old, new = self.name(), self.name()
        return lambda: os.link(old, new, follow_symlinks=False)

    def symlink(self) -> Callable[[], object]:
        target, path = self.random.choice(NAMES), self.name()
        return lambda: os.symlink(target, path)

    def unlink(self) -> Callable[[], object]:
        path = self.name()
        return lambda: os.unlink(path)

    def mkdir(self) -> Callable[[], object]:
        path = self.name()
        return lambda: os.mkdir(path, 0o750)

    def rmdir(self) -> Callable[[], object]:
        path = self.name()
        return lambda: os.rmdir(path)

    def listdir(self) -> Callable[[], object]:
        path = self.name()
        return lambda: sorted(os.listdir(path))

    def chmod(self) -> Callable[[], object]:
        path, mode = self.name(), self.random.choice((0o600, 0o644, 0o755))
        return lambda: os.chmod(path, mode)

    def utime(self) -> Callable[[], object]:
        path, times = self.name(), (self.random.randrange(-(10**18), 10**18), self.random.randrange(10**18))

        def call() -> int:
            os.utime(path, ns=times)
            return os.stat(path).st_mtime_ns

        return call

    def lstat(self) -> Callable[[], object]:
        path = self.name()
        return lambda: comparable(os.lstat(path))

    def xattr(self) -> Callable[[], object]:
        path, value = self.name(), self.random.randbytes(self.random.choice((0, 5, 500)))

        def call() -> object:
            os.setxattr(path, "user.x", value)
            return os.getxattr(path, "user.x"), os.listxattr(path)

        return call

    # --- open files ---------------------------------------------------------------------------------------------------

    def write(self) -> Callable[[], object]:
        file, (offset, size) = self.file(), self.range()
        data = self.random.randbytes(size)
        return lambda: os.pwrite(file, data, offset)

    def read(self) -> Callable[[], object]:
        file, (offset, size) = self.file(), self.range()
        return lambda: os.pread(file, size, offset)

    def truncate(self) -> Callable[[], object]:
        file, size = self.file(), self.random.randrange(SIZE_MAX)
        return lambda: os.ftruncate(file, size)

    def map(self) -> Callable[[], object]:
        file, data = self.file(), self.random.randbytes(100)

        def call() -> object:
            size = os.fstat(file).st_size
            if size < 200:
                return size
            with mmap.mmap(file, size) as memory:
                memory[size // 2 : size // 2 + 100] = data
                return memory[:]

        return call

    def fstat(self) -> Callable[[], object]:
        file = self.file()
        return lambda: comparable(os.fstat(file))

    def close(self) -> Callable[[], object]:
        file = self.file()

        def call() -> None:
            os.close(file)
            self.files.remove(file)

        return call


PATH_STEPS = (
    Player.open,
    Player.open,
    Player.rename,
    Player.link,
    Player.symlink,
    Player.unlink,
    Player.mkdir,
    Player.rmdir,
    Player.listdir,
    Player.chmod,
    Player.utime,
    Player.lstat,
    Player.xattr,
)
FD_STEPS = (Player.write, Player.read, Player.truncate, Player.map, Player.fstat, Player.close)


def comparable(st: os.stat_result) -> object:
    """Return the attributes that do not depend on the file system."""
    return st.st_mode, None if stat.S_ISDIR(st.st_mode) else (st.st_nlink, st.st_size)


@pytest.mark.soak
def test_random_steps_on_mount_match_plain_directory(mount: Mounted) -> None:
    compare(mount, 1, 4000, {})


@pytest.mark.parametrize("steps", [1200, soak(4000)])
def test_mount_matches_directory_through_outages_and_heals(mount: Mounted, steps: int) -> None:
    """Files stay open meanwhile."""

    def heal() -> None:
        mount.restore_b()
        healed = command("heal", str(mount.spec))
        assert healed.returncode == 0, healed.stdout + healed.stderr

    compare(
        mount, 2, steps, {steps // 8: mount.lose_b, steps // 3: heal, steps // 2: mount.lose_b, steps * 3 // 4: heal}
    )


def survey(root: Path, order: list[tuple[str, Callable[[Path], object]]]) -> list[object]:
    """Return the result or errno of each query, with its name."""
    results: list[object] = []
    for name, query in order:
        try:
            results.append((name, query(root / name)))
        except OSError as error:
            results.append((name, error.errno))
    return results


QUERIES = (
    lambda path: comparable(path.lstat()),
    lambda path: hash(path.read_bytes()),
    lambda path: sorted(os.listdir(path)),
)


@pytest.mark.parametrize("turns", [10, soak(200)])
@pytest.mark.parametrize("options", [soak("cache=600"), "cache=600,nocto"])
@pytest.mark.parametrize("strict", ["off", soak("on")])
def test_mounts_that_take_turns_under_a_lock_match_plain_directory(tmp_path, strict, options, turns) -> None:
    """Each turn ends with a survey, which caches the attributes, contents, listings and absence of all names."""
    rng, order = random.Random(3), [(name, query) for name in ("", *NAMES) for query in QUERIES]
    with served(tmp_path, "abc") as clients, ExitStack() as stack:
        spec, mounts = clients + volume("mirror", "cluster/afr", {"strict-writes": strict}, *"abc"), []
        for workdir in (tmp_path / "one", tmp_path / "two"):
            workdir.mkdir()
            mounts.append(stack.enter_context(mounted(workdir, "-o", options, spec=spec)))
        (mounts[0].path / "tree").mkdir()
        for turn in range(turns):
            mount = mounts[turn % 2]
            mount.steps += 1
            plain, root = tmp_path / "plain", mount.path / "tree"
            players = [Player(each, random.Random(turn)) for each in (plain, root)]
            rng.shuffle(order)
            with root.with_name("lock").open("a") as lock, closing_files(players):
                fcntl.flock(lock, fcntl.LOCK_EX)
                if rng.random() < 0.5:  # otherwise the steps are the first to use the caches
                    assert survey(root, order) == survey(plain, order), f"before turn {turn}"
                for number in range(20):
                    expected, found = (player.step() for player in players)
                    assert found == expected, f"step {number} of turn {turn}"
                assert survey(root, order) == survey(plain, order), f"after turn {turn}"


@contextmanager
def closing_files(players: list[Player]) -> Iterator[None]:
    try:
        yield
    finally:
        for player in players:
            for file in player.files:
                os.close(file)


def compare(mount: Mounted, seed: int, steps: int, events: Mapping[int, Callable[[], None]]) -> None:
    """`events`: what happens before the step of each number."""
    players = []
    for parent in (mount.plain, mount.path):
        root = parent / f"{seed}-{steps}"
        root.mkdir()
        players.append(Player(root, random.Random(seed)))
    with closing_files(players):
        for number in range(steps):
            if number in events:
                events[number]()
            expected, found = (player.step() for player in players)
            assert found == expected, f"step {number}"
    left = [
        {path.relative_to(player.root): comparable(path.lstat()) for path in player.root.rglob("*")}
        for player in players
    ]
    assert left[1] == left[0]
