"""Planted bugs in the strict reads that take no lock: rules 33 to 35, and readers with different majorities.

Most are found by the check of linearizability, in a schedule of `tests.support.simulation.schedules`. The states that
no short schedule reaches, and those of storage/posix, are set up directly on a brick.
"""

import tempfile
from contextlib import contextmanager
from functools import partial
from unittest import mock

import anyio
import attrs

import volgraph
from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import WRITE_ON_A, by_schedule, constant, returning, wrapping
from tests.support.simulation.schedules import run_schedule
from tests.support.simulation.silence import servers
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Data, Entries, Loc, LookedUp, features
from volgraph.graph.features import PathQuery, resolve
from volgraph.graph.xdata import SUMMARIES_KEY, TERMS_KEY
from volgraph.translators import Memory, Posix
from volgraph.translators.cluster.afr.strict import lookups, reads, rules
from volgraph.translators.cluster.afr.strict.listings import Lister
from volgraph.translators.cluster.afr.strict.lookups import NameReader
from volgraph.translators.cluster.afr.strict.reads import Reader
from volgraph.translators.cluster.afr.strict.rules import Copy
from volgraph.translators.protocol.client import xdata
from volgraph.translators.storage.memory.node import MemoryNode
from volgraph.translators.storage.posix.fops import entry_ops as posix_entry_ops
from volgraph.translators.storage.posix.fops.context import ObjectResolver
from volgraph.translators.storage.strict import terms
from volgraph.translators.storage.strict.parking import RECORD_KEY, Request
from volgraph.translators.storage.strict.terms import DIRTY_KEY, Intent, Record, Stored, Term, pack_conditions

INTERNAL = Call(pid=-6)
DIRTY = bytes([0, 0, 0, 1]) + bytes(8)

# --- detectors --------------------------------------------------------------------------------------------------------


def by_recovery(schedule, *, expected):
    """Check whether the last line begins a term of the directory d."""

    def detect():
        has_recovered = not run_schedule(f"{schedule}, c<reserve/d").happened["unused trap"]
        if has_recovered == expected:
            return ""
        return (
            "no-stale-reads: a read has skipped a recovery" if expected else "heal-converges: a read has begun a term"
        )

    return detect


def on_brick(check, kind=Memory):
    """Run a check with a brick and the gfid of /d, which has the subdirectory e."""

    async def run(directory):
        brick = Memory("a") if kind is Memory else Posix("a", directory=directory)
        async with volgraph.open(brick) as vol:
            await vol.makedirs("/d/e")
            return await check(brick, (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d"))).iatt.gfid)

    def detect():
        with tempfile.TemporaryDirectory() as directory:
            return anyio.run(run, directory)

    return detect


def by_resolve(xattrs, condition, kind=Memory):
    """A brick must stop resolving /d/e once its root has these xattrs."""

    async def check(brick, gfid):
        call = Call(xdata={TERMS_KEY: pack_conditions({ROOT_GFID: condition, gfid: None})})
        queries = [PathQuery(gfid, b"d/e")]
        assert all(await resolve(brick, call, queries))
        await brick.setxattr(INTERNAL, ROOT_LOC, xattrs)
        return "no-stale-reads: the root was searched" if any(await resolve(brick, call, queries)) else ""

    return on_brick(check, kind)


async def search_of_dirty_directory(brick, gfid):
    await brick.setxattr(INTERNAL, Loc(gfid), {DIRTY_KEY: DIRTY})
    try:
        await brick.lookup(Call(xdata={TERMS_KEY: pack_conditions({gfid: None})}), Loc(parent=gfid, name=b"e"))
    except OSError:
        return ""
    return "no-stale-reads: a dirty directory was searched"


def by_summary(spoil, kind):
    """A brick must stop reporting the state of /d after `spoil`."""

    async def has_summary(brick, gfid):
        reply = await brick.lookup(INTERNAL.with_xdata({SUMMARIES_KEY: gfid}), ROOT_LOC)
        return any(terms.unpack_summaries(reply.xdata[SUMMARIES_KEY], 1))

    async def check(brick, gfid):
        assert await has_summary(brick, gfid)
        await spoil(brick, gfid)
        return "no-stale-reads: an unusable copy has a vote" if await has_summary(brick, gfid) else ""

    return on_brick(check, kind)


async def park(brick, gfid):
    await brick.rmdir(INTERNAL.with_xdata(Request.FORCE.xdata), Loc(parent=ROOT_GFID, name=b"d"))


async def fail_sync(brick, gfid):
    (brick.store if isinstance(brick, Memory) else brick.brick).failed_syncs.add(gfid)


async def suspect_power_loss(brick, gfid):
    brick.brick.owner.suspect = True


def by_listing(spoil):
    """A listing must show the attributes of /d/x that a majority has, after `spoil` on the brick that it reads."""

    async def scenario():
        async with servers() as cluster:
            vol = await cluster.client(read_subvolume="a", self_heal_daemon=False)
            await vol.mkdir("/d")
            await vol.write_bytes("/d/x", b"data")
            await anyio.sleep(5)
            brick = cluster.bricks["a"]
            await spoil(vol, cluster, Loc(dict(brick.store.walk())["/d/x"].gfid))
            await anyio.sleep(5)
            (listed,) = [entry.stat() async for entry in vol.scandir("/d")]
            require((listed.st_nlink, listed.st_size) == (1, 4), "no-stale-reads", f"a listing shows {listed}")

    return by_scenario(scenario)


async def miss_an_unlink(vol, cluster, loc):
    await vol.mkdir("/e")
    await vol.link("/d/x", "/e/x")
    await anyio.sleep(5)
    cluster.disconnect("a")
    await vol.unlink("/e/x")
    cluster.network.mend()
    await until(lambda: cluster.mirrors["x"].replicas.all_online, "the reconnection")


async def truncate_out_of_band(vol, cluster, loc):
    await cluster.bricks["a"].truncate(Call(), loc, 1)


def with_one_entry_per_page(detect):
    """The pages are joined above the mirror, because the simulation's client reads only one."""

    async def all_pages(real, lister, call, fd, size, offset, attributes):
        pages = [await real(lister, call, fd, 1, offset, attributes)]
        while not pages[-1].end:
            pages.append(await real(lister, call, fd, 1, pages[-1].entries[-1].offset, attributes))
        return Entries([entry for page in pages for entry in page.entries], end=True)

    return wrapping(Lister, "page", all_pages)()(detect)


# --- bugs -------------------------------------------------------------------------------------------------------------


def searching_as_if(change):
    """Let `may_search` see the fields of the record that `change` returns for the condition."""

    def may_search(real, condition, directory, name):
        return real(condition, directory._replace(record=directory.record._replace(**change(condition))), name)

    return wrapping(terms, "may_search", may_search)


def witnessing_as_if(change):
    def witnesses(real, copies, quorum):
        return real({replica: change(copy) for replica, copy in copies.items()}, quorum)

    return wrapping(rules, "directory_witnesses", witnesses)


def inspecting_without(kind, condition):
    """Let a brick report the state of a copy although `condition` holds for its storage and the gfid."""

    def inspect(real, owner, gfid):
        iatt, stored = real(owner, gfid)
        return iatt, Stored() if condition(owner.store if kind is Memory else owner.node.brick, gfid) else stored

    return wrapping(MemoryNode, "_inspect", inspect) if kind is Memory else wrapping(ObjectResolver, "inspect", inspect)


def has_failed_sync(storage, gfid):
    return gfid in storage.failed_syncs.files


@contextmanager
def unchecked_ancestors():
    def plain(call):
        return call.with_xdata(None)

    with mock.patch.object(features, "for_ancestors", plain), mock.patch.object(xdata, "for_ancestors", plain):
        yield


def without_comparing(reply_type):
    def digest(real, reader, outcome):
        return isinstance(outcome.value, reply_type) or real(reader, outcome)

    return wrapping(Reader, "_digest", digest)


def with_copies(seen, change):
    return {replica: attrs.evolve(each, copy=change(each.copy)) for replica, each in seen.items()}


def without_intent(copy):
    return copy._replace(record=copy.record._replace(intent=None))


async def ask_without_dirty_flags(real, *args):
    outcomes, seen = await real(*args)
    return outcomes, with_copies(seen, lambda copy: copy._replace(dirty=False))


async def ask_only_the_first(real, reader, call, gfid, ask, readers, asked):
    outcomes, seen = await real(reader, call, gfid, ask, readers, asked)
    return outcomes, dict.fromkeys(seen, seen[asked[0]])


def confirming_without(field):
    def confirms(real, replica, copy, listed, after, quorum):
        alike = {each: summary._replace(**{field: getattr(listed, field)}) for each, summary in after.items()}
        return real(replica, copy, listed, alike, quorum)

    return wrapping(rules, "confirms_entry", confirms)


def readable_if_settled(real, copies, quorum, is_dir):
    found = real(copies, quorum, is_dir)
    return found if not is_dir or quorum.met(found) else frozenset()


def is_shared_without_quorum(_, afr, answers, needed):
    return len(answers) >= needed and len(set(answers.values())) == 1


async def lookup_unconditionally(reader, call, loc):
    """Accept an answer that all replicas share, whatever the state of the directory."""
    afr = reader._afr
    outcomes = await lookups.query(afr, call, loc, afr.replicas.up, getattr(loc, "hint", ()))
    return reader._agreed(loc, outcomes, len(afr.children))


ANY_MAJORITY = wrapping(rules, "replies_needed", lambda real, _, replicas: real((), replicas))
UNCONDITIONAL = partial(mock.patch.object, NameReader, "_conditional", lookup_unconditionally)

# --- schedules --------------------------------------------------------------------------------------------------------

UNLINK_ON_BC = "1 abc: lookup d/x; abc: unlink d/x, a<unlink, bc>unlink"
UNDONE_UNLINK = f"{UNLINK_ON_BC}; 1 bc: lookup @d/x; ab: list d"
Y_UNLINKED_ON_B = "1 abc: lookup d/x; ab: create d/y; ab: unlink d/y, a<unlink, b>unlink"
Y_UNLINKED_ON_A = "ab: unlink d/y, a>unlink, b<unlink"
RETURN_OF_D_ON_BC = "1 abc: lookup d/x; abc: rename d f; abc: rename f d, a<rename, bc>rename"
UNDONE_WRITE = f"1 abc: read d/x; {WRITE_ON_A}; 1 abc: read @d/x; bc: read d/x"
CHMOD_ON_A = "abc: chmod d/x, a>setattr, bc<setattr"
CREATION_UNDER_INTENT = "ab: mkdir d/f, ab>mkdir"

CONDITIONS = (
    Mutant(
        "SR01",
        "a dirty directory is searched in any term, so that a majority may agree on a failed change",
        wrapping(terms, "may_search", lambda real, term, stored, name: real(term, Stored(stored.record), name)),
        by_schedule(UNDONE_UNLINK),
    ),
    Mutant(
        "SR02",
        "a directory with an intent counts as clean",
        searching_as_if(lambda term: {} if term else {"intent": None}),
        by_resolve({RECORD_KEY: Record(intent=Intent(ROOT_GFID, ROOT_GFID, ROOT_GFID, b"d", b"d")).pack()}, None),
    ),
    Mutant(
        "SR03",
        "a directory of another term is searched",
        searching_as_if(lambda term: {"term": term.number, "ballot": term.number} if term else {}),
        by_schedule(
            "1 ab: chmod d, lookup d/x; bc: create d/y; bc: unlink d/y, b>unlink, c<unlink;"
            "1 ab: lookup @d/y; ac: list d"
        ),
    ),
    Mutant(
        "SR04",
        "a directory with other holders than the client expects is searched",
        searching_as_if(lambda term: {"holders": term.holders} if term else {}),
        by_resolve({RECORD_KEY: Record(holders=2).pack()}, Term()),
    ),
    Mutant(
        "SR05",
        "the holders of a term answer for the name of an intent",
        searching_as_if(lambda term: {"intent": None} if term else {}),
        by_schedule(f"{CREATION_UNDER_INTENT}; 1 ab: lookup d/f; ab: chmod d"),
    ),
    Mutant(
        "SR06",
        "a dirty directory is searched although a later term is reserved",
        constant(Record, "is_term_ending", False),
        by_resolve({RECORD_KEY: Record(ballot=1).pack(), DIRTY_KEY: DIRTY}, Term()),
    ),
    Mutant(
        "SR07",
        "a partial directory is searched",
        wrapping(Stored, "read", lambda real, xattrs: real(xattrs) or Stored(Record.unpack(xattrs[RECORD_KEY]))),
        by_resolve({RECORD_KEY: rules.PLACEHOLDER.pack()}, None),
    ),
    Mutant(
        "SR08",
        "a damaged record counts as a missing one",
        wrapping(Stored, "read", lambda real, xattrs: real(xattrs) or Stored()),
        by_resolve({RECORD_KEY: b"damaged"}, None),
    ),
    Mutant(
        "SR09",
        "a memory brick searches an unverified directory",
        inspecting_without(Memory, lambda store, gfid: store.is_unverified(store.inodes[gfid])),
        by_schedule("abc: create y; power bc; 1 bc: lookup y; ab: list /"),
    ),
    Mutant(
        "SR10",
        "a memory brick reports the state of a parked copy",
        inspecting_without(Memory, lambda store, gfid: store.inodes[gfid].parked_as),
        by_summary(park, Memory),
    ),
    Mutant(
        "SR11",
        "a memory brick reports the state of a copy whose sync has failed",
        inspecting_without(Memory, has_failed_sync),
        by_summary(fail_sync, Memory),
    ),
    Mutant(
        "SR12",
        "a posix brick reports the state of an unverified copy",
        inspecting_without(Posix, lambda brick, gfid: brick.parking.is_unverified(gfid)),
        by_summary(suspect_power_loss, Posix),
    ),
    Mutant(
        "SR13",
        "a posix brick reports the state of a parked copy",
        inspecting_without(Posix, lambda brick, gfid: gfid in brick.parking.names),
        by_summary(park, Posix),
    ),
    Mutant(
        "SR14",
        "a posix brick reports the state of a copy whose sync has failed",
        inspecting_without(Posix, has_failed_sync),
        by_summary(fail_sync, Posix),
    ),
    Mutant(
        "SR15",
        "a posix brick ignores the condition of a lookup",
        returning(posix_entry_ops, "check_condition"),
        on_brick(search_of_dirty_directory, Posix),
    ),
    Mutant(
        "SR16",
        "a posix brick resolves a path without the conditions of its ancestors",
        wrapping(posix_entry_ops, "check_condition", lambda real, *args: args[1] == ROOT_GFID or real(*args)),
        by_resolve({DIRTY_KEY: DIRTY}, None, Posix),
    ),
)

LOOKUPS = (
    Mutant(
        "SR17",
        "a memory brick resolves a path without the conditions of its ancestors",
        unchecked_ancestors,
        by_schedule(f"{RETURN_OF_D_ON_BC}; 1 bc: lookup.resolve d/x; ab: list /"),
    ),
    Mutant(
        "SR18",
        "the ancestors of a path hint are looked up without their conditions",
        unchecked_ancestors,
        by_schedule(f"{RETURN_OF_D_ON_BC}; 1 bc: lookup.path d/x; ab: list /"),
    ),
    Mutant(
        "SR19",
        "a majority answers for all holders of a dirty directory",
        ANY_MAJORITY,
        by_schedule(f"{UNLINK_ON_BC}; 1 abc: lookup @d/x, a!lookup; ab: list d"),
    ),
    Mutant(
        "SR20",
        "a minority of clean directories answers",
        wrapping(lookups, "_is_shared", is_shared_without_quorum),
        by_schedule("bc: create y, create x, bc<create#2; 1 ab: lookup y"),
    ),
    Mutant(
        "SR21",
        "the answers need not agree",
        wrapping(lookups, "_is_shared", lambda real, afr, answers, needed: real(afr, dict.fromkeys(answers), needed)),
        by_schedule("bc: create y; 1 ab: lookup y"),
    ),
    Mutant(
        "SR22",
        "all replicas agree without a condition, across a whole recovery",
        UNCONDITIONAL,
        by_schedule(
            f"{Y_UNLINKED_ON_B}; 1 abc: lookup @d/y, a~~lookup; ab: list d; {Y_UNLINKED_ON_A}; bc: stat e; bc: list d"
        ),
    ),
    Mutant(
        "SR23",
        "all replicas agree without a condition, after the source of a recovery is stamped",
        UNCONDITIONAL,
        by_schedule(
            f"{Y_UNLINKED_ON_B}; ab: list d, b~flag; 1 abc: lookup @d/y, a~lookup; {Y_UNLINKED_ON_A}; bc: list d"
        ),
    ),
    Mutant(
        "SR25",
        "a stale directory sends contents with a name that has left and returned",
        wrapping(lookups, "_without_contents", lambda _, call: call),
        by_schedule(
            "1 ab: lookup d/x; bc: rename d/x d/y; 1 ab: read.contents d/x, b~~lookup#2; abc: write d/y;"
            "bc: rename d/y d/x"
        ),
    ),
    Mutant(
        "SR26",
        "`resolve` ignores the dirty flag of the object",
        wrapping(lookups, "Copy", lambda _, record, dirty: Copy(record)),
        by_schedule(f"1 abc: lookup d/x; {CHMOD_ON_A}; 1 abc: lookup.resolve d/x; bc: stat d/x"),
    ),
    Mutant(
        "SR27",
        "`resolve` ignores the term of the object",
        wrapping(lookups, "Copy", lambda _, record, dirty: Copy(Record(), dirty)),
        by_schedule("bc: chmod e; 1 ab: lookup.resolve e"),
    ),
    Mutant(
        "SR28",
        "the contents that dirty copies send with a lookup are not compared",
        without_comparing(LookedUp),
        by_schedule(f"1 abc: lookup d/x; {WRITE_ON_A}; 1 abc: read.contents d/x; bc: read d/x"),
    ),
)

ONE_ROUND_READS = (
    Mutant(
        "SR29",
        "one clean copy answers a read without a majority",
        wrapping(Reader, "_ask_with_states", ask_only_the_first),
        by_schedule("1 abc: read d/x; bc: write d/x; 1 abc: read @d/x"),
    ),
    Mutant(
        "SR30",
        "a read compares the terms, but ignores the dirty flags",
        wrapping(Reader, "_ask_with_states", ask_without_dirty_flags),
        by_schedule(UNDONE_WRITE),
    ),
    Mutant("SR31", "the data of dirty copies is not compared", without_comparing(Data), by_schedule(UNDONE_WRITE)),
    Mutant(
        "SR32",
        "a majority answers for all holders of a dirty file",
        wrapping(rules, "attribute_witnesses", lambda _, copies, *args: rules.sources(copies)),
        by_schedule("abc: write d/x, a<writev, bc>writev; bc: read d/x; ab: read d/x"),
    ),
    Mutant(
        "SR33",
        "the listings of dirty copies are not compared",
        without_comparing(Entries),
        by_schedule("abc: unlink d/x, a>unlink, bc<unlink; abc: list.readdir d; bc: list d"),
    ),
    Mutant(
        "SR34",
        "the holders of a term list a directory that has an intent",
        wrapping(reads, "_are_comparable", lambda real, seen, pages: real(with_copies(seen, without_intent), pages)),
        by_schedule(f"{CREATION_UNDER_INTENT}; 1 ab: list.readdir d; ab: chmod d"),
    ),
    Mutant(
        "SR35",
        "equal first pages count as equal listings",
        returning(reads, "_are_comparable", True),
        with_one_entry_per_page(
            by_schedule("abc: create d/y, unlink d/y, a>unlink, bc<unlink; abc: list d; bc: list d")
        ),
    ),
    Mutant(
        "SR36",
        "unverified holders list a directory",
        witnessing_as_if(lambda copy: copy._replace(unverified=False)),
        by_recovery("power abc; abc: list.readdir @d", expected=True),
    ),
    Mutant(
        "SR37",
        "dirty holders list a directory although a later term is reserved",
        witnessing_as_if(lambda copy: copy._replace(dirty=False)),
        by_recovery("abc: chmod d, abc<setattr; abc: chmod d, abc<stamp; 1 abc: list.readdir d", expected=True),
    ),
)

LISTED_ATTRIBUTES = (
    Mutant(
        "SR38",
        "a clean entry of an older term is confirmed",
        confirming_without("term"),
        by_schedule("bc: chmod d/x; ab: list d"),
    ),
    Mutant(
        "SR39",
        "a dirty entry is confirmed by holders with other attributes",
        confirming_without("mode"),
        by_schedule(f"{CHMOD_ON_A}; abc: list d; bc: stat d/x"),
    ),
    Mutant(
        "SR40",
        "a majority confirms a dirty entry for all its holders",
        ANY_MAJORITY,
        by_schedule("abc: chmod d/x, a<setattr, bc>setattr; bc: list d; ab: stat d/x"),
    ),
    Mutant("SR41", "link counts are not compared", confirming_without("nlink"), by_listing(miss_an_unlink)),
    Mutant("SR42", "clean sizes are not compared", confirming_without("size"), by_listing(truncate_out_of_band)),
)

DIFFERENT_MAJORITIES = (
    Mutant(
        "SR43",
        "a reader recovers a directory that is current on one replica of its majority",
        wrapping(rules, "readable", readable_if_settled),
        by_recovery("ab: create d/y; 1 bc: list d", expected=False),
    ),
    Mutant(
        "SR44",
        "a reader that has waited for the lock recovers a directory that has become readable",
        returning(Reader, "_read_unsettled"),
        by_recovery("ab: create d/y, a~create; 1 bc: list d", expected=False),
    ),
)

STRICT_READS = (*CONDITIONS, *LOOKUPS, *ONE_ROUND_READS, *LISTED_ATTRIBUTES, *DIFFERENT_MAJORITIES)
