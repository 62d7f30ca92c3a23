"""Every fop of every entry change fails in every way: the tree is then as before or after it (atomic-entries).

A change is run once to count its fops. Then it is run once for each fop and each way to fail. After each run, a new
client looks at the volume on the same disks, and the disks are scanned (unify-placement).

A client with exclusive access needs fewer fops, and stores its intents elsewhere. So each case also runs with `shared`
disks, and each mode recovers the state that the other leaves.
"""

import errno
import os
import pickle
from collections.abc import Awaitable, Callable, Iterable
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.cases import soak_except
from tests.support.cluster.failed_queries import QUERIES
from tests.support.cluster.unify_bench import Bench, Disks, FaultPlan, error_of, placement_violations, unified
from tests.support.storage.memory_stores import copied
from volgraph.graph import ROOT_GFID, Gfid
from volgraph.translators.cluster.unify.intents import Intent, IntentPending, write_intent
from volgraph.translators.cluster.unify.transaction import settle

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module", params=["asyncio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    """One event loop is enough, because nothing here is concurrent."""
    return str(request.param)


type Step = Callable[[Bench], Awaitable[object]]
type Tree = dict[str, object]


async def nothing(bench: Bench) -> None:
    pass


async def one_file(bench: Bench) -> None:
    await bench.write("a", b"A")


async def two_files(bench: Bench) -> None:
    """Create one file on each child."""
    await bench.write("a", b"A")
    await bench.write("b", b"B")


async def two_files_of_one_child(bench: Bench) -> None:
    await bench.write("a", b"A")
    await bench.write("skip", b"")
    await bench.write("b", b"B")


async def linked_file(bench: Bench) -> None:
    await bench.write("a", b"A")
    await bench.link("a", "z")


async def linked_target(bench: Bench) -> None:
    await two_files(bench)
    await bench.link("b", "z")


async def full_directory(bench: Bench) -> None:
    await bench.mkdir("d")
    await bench.write("d/f", b"F")
    await bench.write("d/g", b"G")


async def two_directories(bench: Bench) -> None:
    await full_directory(bench)
    await bench.mkdir("e")


CHANGES: dict[str, tuple[Step, Step]] = {
    "create": (nothing, lambda bench: bench.create("a")),
    "create-over": (one_file, lambda bench: bench.create("a", os.O_RDWR)),
    "mknod": (nothing, lambda bench: bench.mkfifo("p")),
    "mknod-with-contents": (nothing, lambda bench: bench.create_inline("w", b"whole")),
    "symlink": (nothing, lambda bench: bench.symlink("t", "s")),
    "mkdir": (nothing, lambda bench: bench.mkdir("d")),
    "link": (one_file, lambda bench: bench.link("a", "b")),
    "link-over": (two_files, lambda bench: bench.link("a", "b")),
    "unlink": (two_files, lambda bench: bench.unlink("a")),
    "unlink-one-of-two-names": (linked_file, lambda bench: bench.unlink("a")),
    "rmdir": (two_directories, lambda bench: bench.rmdir("e")),
    "rmdir-full": (two_directories, lambda bench: bench.rmdir("d")),
    "rename": (one_file, lambda bench: bench.rename("a", "b")),
    "rename-into-directory": (two_directories, lambda bench: bench.rename("d/f", "e/x")),
    "rename-over-other-child": (two_files, lambda bench: bench.rename("a", "b")),
    "rename-over-same-child": (two_files_of_one_child, lambda bench: bench.rename("a", "b")),
    "rename-over-linked": (linked_target, lambda bench: bench.rename("a", "b")),
    "rename-linked-onto-itself": (linked_file, lambda bench: bench.rename("a", "z")),
    "rename-directory": (full_directory, lambda bench: bench.rename("d", "x")),
    "rename-directory-over": (two_directories, lambda bench: bench.rename("d", "e")),
    "rename-directory-over-full": (two_directories, lambda bench: bench.rename("e", "d")),
}
SETTLED = ("create", "unlink", "link", "rename", "rename-over-other-child", "rename-directory")
EACH_KIND = ("create", "mkdir", "unlink", "rmdir", "rename-over-other-child", "rename-directory")
FATES = ("refuse", "lose", "down", "die")
PREPARED: dict[str, tuple[bytes, Tree]] = {}
"""The initial disks and tree of each change, cached because a change runs hundreds of times."""


def changes(
    *, exclusive: Iterable[str], shared: Iterable[str], in_nightly: Iterable[str] = (), among: Iterable[str] = CHANGES
) -> pytest.MarkDecorator:
    """Parametrize by `change` and `shared`. CI runs the changes named for each kind of disk; soak runs all on both.

    `in_nightly` names further changes for exclusive disks.
    """
    in_ci = [*product(exclusive, [False]), *product(shared, [True])]
    cases = soak_except(product(among, [False, True]), ci=in_ci, nightly=product(in_nightly, [False]))
    return pytest.mark.parametrize(("change", "shared"), cases)


async def recovered_tree(disks: Disks, shared: bool = False) -> Tree:
    """The tree that a new client sees."""
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        tree = await bench.tree()
        await bench.refresh_members()
        assert placement_violations(disks) == []
        return tree


async def run(change: str, plan: FaultPlan) -> tuple[Disks, Tree, OSError | None]:
    """The disks after a change, what was seen before it, and its error."""
    prepare, step = CHANGES[change]
    if change not in PREPARED:
        disks = Disks.blank(2)
        async with unified(disks=disks) as bench:
            await prepare(bench)
            before = await bench.tree()
        PREPARED[change] = pickle.dumps(disks), before
    pickled, before = PREPARED[change]
    disks = pickle.loads(pickled)
    async with unified(disks=disks, plan=plan) as bench:
        plan.armed = False
        await bench.tree()  # the holders are known from here on
        plan.armed = True
        try:
            await step(bench)
        except OSError as error:
            return disks, before, error
    return disks, before, None


def kill_points(plan: FaultPlan) -> list[int]:
    """Return the numbers of the fops before which a client may die. A query leaves the same disks as the fop before."""
    return [at for at in range(len(plan.seen)) if at == 0 or plan.seen[at - 1][1] not in QUERIES]


@changes(exclusive=EACH_KIND, shared=EACH_KIND, in_nightly=CHANGES)
async def test_entry_change_is_atomic_under_failure_at_any_fop(change: str, shared: bool) -> None:
    plan = FaultPlan(shared=shared)
    disks, before, error = await run(change, plan)
    after, fops = await recovered_tree(disks, not shared), len(plan.seen)
    assert (after == before) == (error is not None) or change in ("create-over", "rename-linked-onto-itself")
    assert fops > (3 if shared else 1)

    for fate in FATES:
        for at in kill_points(plan) if fate == "die" else range(fops):
            faulty = FaultPlan(at, fate, shared=shared)
            disks, _, failed = await run(change, faulty)
            found = await recovered_tree(disks, not shared)
            failed_fop = faulty.seen[at]
            assert found in (before, after), (fate, at, failed_fop, failed)
            if failed is None and error is None:
                assert found == after, (fate, at, failed_fop, "an acknowledged change was lost")


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("change", CHANGES)
async def test_change_without_faults_leaves_no_intent(change: str, shared: bool) -> None:
    disks, _, _ = await run(change, FaultPlan(shared=shared))
    assert placement_violations(disks) == []


@changes(exclusive=EACH_KIND, shared=["link", "rename-directory-over"])
async def test_interrupted_change_can_be_retried(change: str, shared: bool) -> None:
    plan = FaultPlan(shared=shared)
    disks, _, error = await run(change, plan)
    after = await recovered_tree(disks)
    for at in kill_points(plan):
        disks, _, _ = await run(change, FaultPlan(at, "die", shared=shared))
        async with unified(disks=disks) as bench:
            again = await error_of(CHANGES[change][1](bench))
        done = errno.ENOENT if change.startswith(("rename", "rm", "unlink")) else errno.EEXIST
        assert again in (None, done, error and error.errno), at
        assert await recovered_tree(disks) == after, at


@changes(exclusive=["rename-over-other-child"], shared=["link"], among=SETTLED)
async def test_change_stays_atomic_when_recovery_is_also_interrupted(change: str, shared: bool) -> None:
    """The client dies at each fop of the change, and the next client at each fop of the recovery."""
    plan = FaultPlan(shared=shared)
    disks, before, _ = await run(change, plan)
    after = await recovered_tree(disks)

    async def recover(disks: Disks, recovery: FaultPlan) -> Tree:
        async with unified(disks=disks, plan=recovery) as bench:
            assert await error_of(bench.tree()) in (None, errno.ENOTCONN)
        return await recovered_tree(disks)

    for at in kill_points(plan):
        disks, _, _ = await run(change, FaultPlan(at, "die", shared=shared))
        whole = FaultPlan(shared=shared)
        assert await recover(copied(disks), whole) in (before, after), at
        assert len(whole.seen) < 120
        for second in kill_points(whole):
            assert await recover(copied(disks), FaultPlan(second, "die", shared=shared)) in (before, after), (
                at,
                second,
            )


@changes(exclusive=["link", "rename-directory-over"], shared=EACH_KIND)
async def test_same_client_recovers_when_failed_node_returns(change: str, shared: bool) -> None:
    plan = FaultPlan(shared=shared)
    disks, before, _ = await run(change, plan)
    after, fops = await recovered_tree(disks), len(plan.seen)
    prepare, step = CHANGES[change]
    for at in range(fops):
        disks, plan = Disks.blank(2), FaultPlan(at, "down", armed=False, shared=shared)
        async with unified(disks=disks, plan=plan) as bench:
            await prepare(bench)
            await bench.tree()
            plan.armed = True
            await error_of(step(bench))
            plan.armed = False  # this client knows more than the one whose fops were counted, and may need fewer
            for child in (bench.namespace, *bench.children):
                if not child.reachable:
                    child.come_up()
            assert await bench.tree() in (before, after), at
            await bench.refresh_members()
        assert placement_violations(disks) == [], at


async def test_object_carries_at_most_one_intent() -> None:
    async with unified() as bench:
        await bench.write("a", b"A")
        gfid = (await bench.find("a")).gfid
        first, second = Intent(ROOT_GFID, b"a"), Intent(ROOT_GFID, b"x")
        await write_intent(bench.top.members, gfid, first)
        with pytest.raises(IntentPending) as caught:
            await write_intent(bench.top.members, gfid, second)
        assert caught.value.intent == first


async def test_settling_obsolete_intent_leaves_newer_intent_intact() -> None:
    async with unified() as bench:
        await bench.write("a", b"A")
        gfid = (await bench.find("a")).gfid
        newer = Intent(ROOT_GFID, b"a")
        await write_intent(bench.top.members, gfid, newer)
        await settle(bench.top.members, gfid, Intent(ROOT_GFID, b"x"))
        with pytest.raises(IntentPending) as caught:
            await write_intent(bench.top.members, gfid, newer)
        assert caught.value.intent == newer


@given(
    names=st.tuples(st.binary(min_size=1, max_size=255), st.binary(max_size=255)),
    gfids=st.tuples(*[st.binary(min_size=16, max_size=16).map(Gfid)] * 3),
)
def test_intent_encoding_round_trips(names: tuple[bytes, bytes], gfids: tuple[Gfid, Gfid, Gfid]) -> None:
    intent = Intent(gfids[0], names[0], gfids[1], names[1], gfids[2])
    assert Intent.decode(intent.encode()) == intent


@given(raw=st.binary(max_size=80))
def test_arbitrary_bytes_decode_as_intent_or_raise_eio(raw: bytes) -> None:
    try:
        assert Intent.decode(raw).encode() == raw
    except OSError as error:
        assert error.errno == errno.EIO  # noqa: PT017 (one of two outcomes)


async def test_chmod_refused_by_holder_leaves_mode_unchanged() -> None:
    async with unified() as bench:
        await bench.write("a", b"A")
        bench.plan.seen.clear()
        await bench.chmod("a", 0o640)
        bench.plan.at, bench.plan.fate = bench.plan.seen.index(("c0", "setattr")), "refuse"
        bench.plan.seen.clear()
        assert await error_of(bench.chmod("a", 0o600)) == errno.EIO
        assert (await bench.find("a")).mode & 0o777 == 0o640


@pytest.mark.parametrize("length", [256, 70_000])
async def test_overlong_name_is_refused_and_leaves_no_intent(length: int) -> None:
    name = "x" * length
    async with unified() as bench:
        await bench.write("a", b"A")
        steps: tuple[Callable[[], Awaitable[object]], ...] = (
            lambda: bench.create(name),
            lambda: bench.mkdir(name),
            lambda: bench.symlink("t", name),
            lambda: bench.link("a", name),
            lambda: bench.rename("a", name),
            lambda: bench.unlink(name),
        )
        for step in steps:
            assert await error_of(step()) == errno.ENAMETOOLONG
        assert placement_violations(bench.disks) == []
        assert await bench.tree() == {"a": b"A"}
