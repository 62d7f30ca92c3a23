"""A mirror of bricks that can be killed or inject faults, and a driver for its clients.

Many histories share one mirror. Each uses its own directory, so that their changelogs are independent.
"""

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs

from tests.support.gluster.changelogs import Changelog, read_changelogs
from tests.support.gluster.faulty_bricks import FaultyServer
from tests.support.gluster.real_gluster import Brick, Gluster
from tests.support.gluster.sessions import Argument, Kind, Session
from tests.support.gluster.volfiles import Option, replicate_volfile
from tests.support.waiting import HANG_SECONDS, wait_until

type Step = tuple[Argument, ...]
"""A client command and its arguments. Paths are relative to the operation's directory."""

QUIET_SECONDS = 1.2

PATHS = {"rename": 2, "link": 2, "write": 0, "close": 0, "fsync": 0, "ftruncate": 0, "fallocate": 0}
"""The number of path arguments of each command that does not have exactly one."""


@attrs.define(eq=False)
class Mirror:
    workdir: Path
    bricks: Sequence[Brick | FaultyServer]

    @property
    def directories(self) -> list[Path]:
        return [brick.directory for brick in self.bricks]

    def reset(self) -> None:
        """Disable all faults, and restart the stopped bricks."""
        for brick in self.bricks:
            if isinstance(brick, FaultyServer):
                brick.set_faults()
            if brick.process is None:
                brick.start()


@contextmanager
def running_mirror(directory: Path, copies: int, *, faulty: bool) -> Iterator[Mirror]:
    """Start a mirror of GlusterFS bricks or, with `faulty`, of volgraph bricks that can inject faults."""
    directory.mkdir()
    names = [f"b{number}" for number in range(copies)]
    with Gluster(directory) as gluster, ExitStack() as running:
        bricks: list[Brick | FaultyServer] = []
        if faulty:
            with ThreadPoolExecutor() as threads:
                bricks += threads.map(running.enter_context, [FaultyServer.of(directory, name) for name in names])
        else:
            bricks += map(gluster.brick, names)
        yield Mirror(directory, bricks)


@attrs.define(eq=False)
class Driver:
    """Runs one history in the directory `/<top>` of a mirror."""

    kind: Kind
    mirror: Mirror
    top: str
    options: dict[str, Option]
    results: list[tuple[Step, str]] = attrs.field(init=False, factory=list)
    _session: Session | None = attrs.field(init=False, default=None)
    _running: ExitStack = attrs.field(init=False, factory=ExitStack)
    _dirty_before: set[str] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._dirty_before = self._dirty()

    # --- the client --------------------------------------------------------------------------------------------------

    def client(self) -> None:
        """Start a new client, and wait until it reaches all running bricks.

        Eager entry locks are off unless `options` enable them, because glustershd does not know their dirty flag.
        """
        self.stop_client()
        volfile = self.mirror.workdir / "client.vol"
        options = {"eager-entry-lock": "off", **self.options} if self.kind == "ours" else self.options
        if len(self.mirror.bricks) == 2:  # GlusterFS's default; ours would need both bricks
            options = {"quorum-type": "none", **options}
        volfile.write_text(replicate_volfile([brick.remote for brick in self.mirror.bricks], more=options))
        log = self.mirror.workdir / f"{self.top}.log"
        self._session = self._running.enter_context(Session.started(self.kind, volfile, log, self.mirror.directories))
        self.wait_for_children()

    def stop_client(self) -> None:
        """Stop the client cleanly."""
        self._session = None
        self._running.close()

    def finish(self) -> None:
        """Stop the client after its last post-op. Ours completes them when it closes the volume; libgfapi may not."""
        if self.kind == "theirs" and self._session is not None:
            self.wait_until_stable()
        self.stop_client()

    def kill_client(self) -> None:
        self.wait_until_stable()
        self._client.kill()
        self.stop_client()

    def do(self, subdirectory: str, *steps: Step) -> None:
        """Run steps in a subdirectory, and record their results."""
        for step in steps:
            self.results.append(
                ((subdirectory, *step), self._client.do(*self._with_absolute_paths(subdirectory, step)))
            )

    def begin(self, subdirectory: str, *step: Argument) -> None:
        """Start a step without waiting for its result."""
        self._client.begin(*self._with_absolute_paths(subdirectory, step))

    def join(self) -> None:
        """Wait for all steps that `begin` has started."""
        self.results.append((("background steps",), self._client.do("ended")))

    @property
    def _client(self) -> Session:
        assert self._session is not None
        return self._session

    def _with_absolute_paths(self, subdirectory: str, step: Step) -> Step:
        verb, *args = step
        directory = f"/{self.top}/{subdirectory}".rstrip("/")
        if verb == "symlink":
            return verb, args[0], f"{directory}/{args[1]}"
        paths = PATHS.get(str(verb), 1)
        return verb, *(f"{directory}/{word}".rstrip("/") for word in args[:paths]), *args[paths:]

    def wait_for_children(self) -> None:
        """Wait until the client uses exactly the running bricks."""
        running = [number for number, brick in enumerate(self.mirror.bricks) if brick.process is not None]
        self._client.wait_for_children(running)

    # --- the bricks --------------------------------------------------------------------------------------------------

    def take_offline(self, number: int) -> None:
        """Kill a brick while no change is in flight, and wait until the client notices."""
        self.settle()
        self.mirror.bricks[number].kill()
        self.wait_for_children()

    def kill(self, number: int) -> None:
        """Kill a brick immediately, even if changes are in flight."""
        self.mirror.bricks[number].kill()

    def restart(self, number: int) -> None:
        """Restart a brick. The client is restarted as well, to avoid its reconnect delay."""
        self.finish()
        self.mirror.bricks[number].start()
        self.client()

    def set_faults(self, number: int, *faults: str) -> None:
        """Enable exactly these faults on a brick."""
        brick = self.mirror.bricks[number]
        assert isinstance(brick, FaultyServer)
        brick.set_faults(*faults)

    def settle(self, longer: float = 0) -> None:
        """Wait for the post-ops, which may follow the replies. `longer` extends the timeout, in seconds."""
        wait_until(lambda: self._dirty() <= self._dirty_before, "all post-ops", HANG_SECONDS + longer)

    def wait_until_stable(self) -> None:
        """Wait until the changelogs stop changing. Unlike `settle`, this allows dirty flags to remain."""
        seen: list[list[Changelog]] = [[], read_changelogs(self.mirror.directories, self.top)]

        def unchanged() -> bool:
            time.sleep(QUIET_SECONDS)  # there is no event to wait for
            seen[:] = [seen[1], read_changelogs(self.mirror.directories, self.top)]
            return seen[0] == seen[1]

        wait_until(unchanged, "stable changelogs")

    def _dirty(self) -> set[str]:
        """Return the dirty index entries of the running bricks. Those of a killed brick are never cleared."""
        running = zip(self.mirror.bricks, self.mirror.directories, strict=True)
        indices = [directory / ".glusterfs/indices/dirty" for brick, directory in running if brick.process is not None]
        names = [name for index in indices if index.is_dir() for name in os.listdir(index)]
        return {name for name in names if not name.startswith("dirty-")}

    def brick_path(self, number: int, subdirectory: str) -> Path:
        """Return the path of a subdirectory on one brick."""
        return self.mirror.directories[number] / self.top / subdirectory
