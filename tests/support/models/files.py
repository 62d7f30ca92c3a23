"""A model of a volume as a dict of files, and random steps to compare a stack with it."""

import errno
from collections.abc import Sequence
from typing import Any

from hypothesis import strategies as st

from tests.support.cluster.bench import Bench, FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Translator
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory

type Step = tuple[Any, ...]
type Model = dict[str, bytes | None]
"""Path -> contents; None for a directory."""


def changes(names: Sequence[str]) -> list[st.SearchStrategy[Step]]:
    """Return strategies for changes to these paths."""
    paths = st.sampled_from(names)
    return [
        st.tuples(st.just("write"), paths, st.binary(max_size=12)),
        st.tuples(st.just("mkdir"), paths),
        st.tuples(st.just("unlink"), paths),
        st.tuples(st.just("rmdir"), paths),
        st.tuples(st.just("rename"), paths, paths),
    ]


def two(bricks: list[FaultyLink]) -> Translator:
    return blame_mirror("top", bricks[:2], self_heal_daemon=False)


def three(bricks: list[FaultyLink]) -> Translator:
    return blame_mirror("top", bricks[:3], self_heal_daemon=False)


def tree(bricks: list[FaultyLink]) -> Translator:
    left = blame_mirror("left", bricks[:2], self_heal_daemon=False, known_children=False)
    right = blame_mirror("right", bricks[2:4], self_heal_daemon=False, known_children=False)
    return blame_mirror("top", [left, right], self_heal_daemon=False, known_children=False)


async def attempt(bench: Bench, step: Step) -> int:
    """Run a step. Return its errno, or 0 if it succeeds."""
    try:
        await getattr(bench, step[0])(*step[1:])
    except OSError as error:
        return error.errno or -1
    return 0


def expected(model: Model, step: Step) -> int:
    """Apply a step to the model, and return the errno that a plain directory would."""
    kind, path, *rest = step
    parent = path.rpartition("/")[0]
    if parent and model.get(parent, b"") is not None:
        return errno.ENOTDIR if parent in model else errno.ENOENT
    here = model.get(path, b"") if path in model else b"absent"
    present, is_dir = path in model, path in model and here is None
    if kind == "write":
        if is_dir:
            return errno.EISDIR
        model[path] = rest[0]
        return 0
    if kind == "mkdir":
        if present:
            return errno.EEXIST
        model[path] = None
        return 0
    if not present:
        return errno.ENOENT
    if kind == "unlink":
        if is_dir:
            return errno.EISDIR
        del model[path]
        return 0
    if kind == "rmdir":
        if not is_dir:
            return errno.ENOTDIR
        if any(other.startswith(path + "/") for other in model):
            return errno.ENOTEMPTY
        del model[path]
        return 0
    return expected_rename(model, path, rest[0])


def expected_rename(model: Model, old: str, new: str) -> int:
    parent = new.rpartition("/")[0]
    if parent and model.get(parent, b"") is not None:
        return errno.ENOTDIR if parent in model else errno.ENOENT
    if old == new:
        return 0
    if new.startswith(old + "/"):
        return errno.EINVAL
    if new in model:
        if model[old] is None and model[new] is not None:
            return errno.ENOTDIR
        if model[old] is not None and model[new] is None:
            return errno.EISDIR
        if any(other.startswith(new + "/") for other in model):
            return errno.ENOTEMPTY
        del model[new]
    for path in [path for path in model if path == old or path.startswith(old + "/")]:
        model[new + path[len(old) :]] = model.pop(path)
    return 0


EQUIVALENT_ERRNOS = {(errno.ENOTDIR, errno.ENOENT), (errno.EISDIR, errno.ENOTEMPTY), (errno.ENOTEMPTY, errno.EISDIR)}
"""Pairs of errnos of which either may be reported when both apply."""


async def heal(bench: Bench, model: Model) -> None:
    for afr in bench.graph.find(Afr):
        report = await afr.heal()
        assert report.clean, report
    contents = {"/" + path: content for path, content in model.items()}
    for brick in bench.bricks[: len(bench.graph.nodes)]:
        if brick in bench.graph.nodes:
            image = {path: item.content if item.kind == "file" else None for path, item in brick.image().items()}
            image.pop("/", None)
            assert image == contents
            assert not any(any(value) for keys in brick.marks().values() for value in keys.values())


async def assert_matches_model(bench: Bench, model: Model) -> None:
    """Assert that the volume's entries and contents match the model."""
    seen: Model = {}
    for path in ["", *(path for path, content in model.items() if content is None)]:
        for name in await bench.names(path):
            entry_path = f"{path}/{name}".lstrip("/")
            seen[entry_path] = None if model.get(entry_path, b"") is None else await bench.read(entry_path)
    assert seen == model


async def run_history(stack: Any, history: list[Step]) -> None:
    bricks = [Memory(f"m{number}") for number in range(4)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    async with Graph(stack(links)) as graph:
        used = [link for link in links if link in graph.nodes]
        bench = Bench(graph, graph.top, used, bricks)
        model: Model = {}
        stale: FaultyLink | None = None
        """The only replica that may go offline before the next heal. Another outage could hide its blame."""
        for step in [*history, ("heal",)]:
            await assert_matches_model(bench, model)
            if step[0] == "offline":
                stale = stale or used[step[1] % len(used)]
                if stale.reachable:
                    stale.go_down()
            elif step[0] in ("online", "heal"):
                if stale is not None and not stale.reachable:
                    stale.come_up()
                if step[0] == "heal":
                    stale = None
                    await heal(bench, model)
            else:
                wanted, actual = expected(model, step), await attempt(bench, step)
                assert (
                    actual == wanted or (actual, wanted) in EQUIVALENT_ERRNOS or (wanted, actual) in EQUIVALENT_ERRNOS
                ), (step, actual, wanted)
        await assert_matches_model(bench, model)
