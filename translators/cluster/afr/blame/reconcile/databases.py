"""Detection of a database whose files have diverged between replicas.

SQLite applies a `-wal` or `-journal` file to the database beside it, without checking that they belong together. A heal
of each file by itself could combine two histories, so the files are one conflict if a log has contents and no replica
has the latest state of them all. That cannot happen if any two quorums overlap. A change made directly on a brick
leaves no counters, so the stamps show those.
"""

import errno
from collections.abc import Collection, Iterable, Mapping

from attrs import frozen

from volgraph.graph import NULL_GFID, Gfid, Iatt, Loc
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.healing import Conflict, Version
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.graph.xdata import CHANGED, UNCHANGED
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind
from volgraph.translators.cluster.afr.mirror.query import DEFINITE, Lookups, copies_of
from volgraph.translators.cluster.afr.mirror.quorum import Copy, file_arbiters
from volgraph.translators.cluster.afr.mirror.scan import MISSED, index_of
from volgraph.translators.common.cluster import DATABASE_INDEX, DATABASE_LOGS, database_of
from volgraph.translators.common.missed_changes import LACKED, NOTHING, PreImage

from ..inspection import look
from ..journal import drift_of, holds_pre_image, matches_journal, merged_journal, pre_images_at
from ..rules import accusers
from ..state import BlameMirror

log = get_logger("afr")

DIVERGED = "the database and its log were changed separately"
NO_USABLE_FILE = (*DEFINITE, errno.ENODATA, errno.ENAMETOOLONG)


@frozen
class DivergedDatabase:
    """The files of one database on all online replicas."""

    name: bytes
    files: Mapping[bytes, Mapping[int, Copy]]
    """The copies by name and replica: the database, its index, and then its logs."""
    disputed: bytes
    """The first name that differs. Its lookup fails, so the operator can address the conflict by it."""
    without_gfid: Mapping[bytes, Collection[int]]
    """By name, the replicas with a file that `files` omits, because no heal has adopted it yet."""

    @property
    def gfids(self) -> set[Gfid]:
        return {copy.iatt.gfid for copies in self.files.values() for copy in copies.values()}

    def version_on(self, child: int) -> dict[bytes, Iatt]:
        """Return a replica's database and logs. The index holds no data."""
        names = [name for name in self.files if name != self.name + DATABASE_INDEX]
        return {name: self.files[name][child].iatt for name in names if child in self.files[name]}

    def conflict(self, afr: BlameMirror, name: bytes = b"", detail: str = "") -> Conflict:
        """Describe the conflict, under `name` if that is one of its files. A version is as new as its newest file."""
        versions, files = [], {}
        for child, copy in sorted(self.files[self.name].items()):
            replica, version = afr.children[child].name, self.version_on(child)
            versions.append(Version(replica, copy.iatt.size, max(iatt.mtime_ns for iatt in version.values())))
            files[replica] = (*version, *(each for each, holders in self.without_gfid.items() if child in holders))
        reason = f"{DIVERGED}; {detail}" if detail else DIVERGED
        return Conflict(reason, tuple(versions), name if name in self.files else self.disputed, files=files)


def may_diverge(afr: BlameMirror) -> bool:
    """Return whether the online replicas can have been used separately, and keep the journal that shows it."""
    return len(afr.replicas.up) > 1 and not afr.replicas.quorum.rules_out_divergence and afr.has_only_our_bricks


async def diverged_databases(afr: BlameMirror, parent: Gfid, names: Iterable[bytes]) -> list[DivergedDatabase]:
    """Return the diverged databases of a directory, given the names that any replica has in it."""
    databases = sorted({database_of(name) for name in names if name.endswith(DATABASE_LOGS)})
    return [found for name in databases if (found := await diverged_database(afr, parent, name))]


async def diverged_database(afr: BlameMirror, parent: Gfid, member: bytes) -> DivergedDatabase | None:
    """Return the diverged database that a name belongs to, or None. Raise the error of an unknown answer."""
    if not may_diverge(afr):
        return None
    name = database_of(member)
    logs = {name + suffix: await _files_at(afr, parent, name + suffix) for suffix in DATABASE_LOGS}
    if not any(copy.iatt.size for copies in logs.values() for copy in copies.values()):
        return None
    main = await _files_at(afr, parent, name)
    if not main or file_arbiters(main):
        return None
    behind = {each: await _behind(afr, parent, each, copies) for each, copies in {name: main, **logs}.items()}
    if not afr.suspects.children and not afr.replicas.resyncing:  # otherwise stamps may be lost
        await _add_edits(afr, parent, name, {name: main, **logs}, behind)
    if not afr.replicas.up <= set[int]().union(*behind.values()):
        return None
    index = name + DATABASE_INDEX
    files = {name: main, index: await _files_at(afr, parent, index), **logs}
    disputed = next(each for each in behind if behind[each])
    existing = {each: copies for each, copies in files.items() if copies}
    return DivergedDatabase(name, existing, disputed, await files_without_gfid(afr, parent, name))


async def files_without_gfid(afr: BlameMirror, parent: Gfid, database: bytes) -> dict[bytes, list[int]]:
    """Return, by name, the replicas on which a database or its log was created out of band and has no gfid yet."""
    found = dict[bytes, list[int]]()
    for name in (database + suffix for suffix in (b"", *DATABASE_LOGS)):
        if len(name) > NAME_BYTES_MAX:
            continue
        outcomes = await look(afr, afr.replicas.own_call(), Loc(parent=parent, name=name))
        outcomes.definite(NO_USABLE_FILE)  # raises if an answer is unknown
        for child, outcome in outcomes.items():
            if outcome.errno == errno.ENODATA:
                found.setdefault(name, []).append(child)
    return found


async def _files_at(afr: BlameMirror, parent: Gfid, name: bytes) -> dict[int, Copy]:
    if len(name) > NAME_BYTES_MAX:
        return {}
    outcomes = await look(afr, afr.replicas.own_call(), Loc(parent=parent, name=name))
    copies = copies_of(afr.replicas.keys, outcomes.definite(NO_USABLE_FILE))
    return {child: copy for child, copy in copies.items() if copy.iatt.is_file}


async def _behind(afr: BlameMirror, parent: Gfid, name: bytes, copies: Mapping[int, Copy]) -> set[int]:
    """Return the replicas that lack another's change at a name. A log that came and went is no change."""
    behind = _missed_writes(afr, copies)
    gfids = {child: copies[child].iatt.gfid if child in copies else NULL_GFID for child in afr.replicas.up}
    if len(set(gfids.values())) > 1:
        for gfid in sorted(set(gfids.values()) - {NULL_GFID}):  # a replica may have written it under another name
            outcomes = await look(afr, afr.replicas.own_call(), Loc(gfid))
            behind |= _missed_writes(afr, copies_of(afr.replicas.keys, outcomes.definite(DEFINITE)))
        for child, pre_image in (await pre_images_at(afr, afr.replicas.own_call(), parent, name)).items():
            if child not in gfids or pre_image == LACKED:
                continue
            missed_removal = child in copies and any(each.gfid == gfids[child] for each in pre_image.each)
            if missed_removal or set(gfids.values()) - {NULL_GFID, gfids[child], pre_image.gfid}:
                behind.add(child)
    return behind


async def _add_edits(
    afr: BlameMirror,
    parent: Gfid,
    database: bytes,
    files: Mapping[bytes, Mapping[int, Copy]],
    behind: Mapping[bytes, set[int]],
) -> None:
    """Add the replicas that lack an out-of-band change of a file to `behind`.

    If an edited database has other logs than its peers, all replicas count as behind. A heal would otherwise bring back
    a log that was removed, or copy one without the edit.
    """
    editors = dict[bytes, set[int]]()
    for name, copies in files.items():
        editors[name] = {child for child in sorted(copies) if await _is_edited(afr, parent, name, child, copies)}
        for child in editors[name]:
            behind[name].update(afr.replicas.up - {child})
    logs = [name for name in files if name != database and files[name]]
    logs_differ = any(behind[name] or files[name].keys() != afr.replicas.up for name in logs)
    if editors[database] and len(files[database]) > 1 and logs_differ:
        behind[database].update(afr.replicas.up)


async def _is_edited(afr: BlameMirror, parent: Gfid, name: bytes, child: int, copies: Mapping[int, Copy]) -> bool:
    """Return whether a replica's file was created or written out of band.

    A stamp can be missing or outdated for other reasons, so the file must also differ from what its peers expect.
    """
    iatt, record, call = copies[child].iatt, copies[child].record, afr.replicas.own_call()
    if any(record.incomplete) or record.dirty[Kind.DATA] or not iatt.size:
        return False
    if (drift := await drift_of(afr, child, iatt.gfid)) == UNCHANGED:
        return False
    same = {each: copy for each, copy in copies.items() if copy.iatt.gfid == iatt.gfid}
    if len(same) == 1:
        expected = (await pre_images_at(afr, call, parent, name)).get(child, LACKED)
        return (drift == CHANGED or expected.gfid != iatt.gfid) and not await holds_pre_image(
            afr, child, iatt, expected
        )
    if accusers(same, child):
        pre_image = (await merged_journal(afr, call, iatt.gfid)).get(CONTENTS, {}).get(child)
        return (drift == CHANGED or pre_image == NOTHING) and not await matches_journal(afr, child, same, pre_image)
    if drift != CHANGED or any(copy.record.dirty[Kind.DATA] or accusers(same, each) for each, copy in same.items()):
        return False
    return not all([await afr.clocks.is_still(child, iatt, PreImage.of(copy.iatt)) for copy in same.values()])


def _missed_writes(afr: BlameMirror, copies: Mapping[int, Copy]) -> set[int]:
    """Return the replicas that are blamed for a file's data, and may have been used alone since.

    A partial copy, as after a failed write or during a heal, is never served, so no second history builds on it.
    """
    usable = afr.replicas.up - {child for child, copy in copies.items() if any(copy.record.incomplete)}
    return {child for child in usable for copy in copies.values() if copy.record.pending[child][Kind.DATA]}


async def heal_database_of_new_log(afr: BlameMirror, loc: Loc, new: Iatt, missed_by: Collection[int]) -> bool:
    """If an online replica has failed to create a log, heal the database. Return whether the log may be used.

    Some replica must have both. Otherwise each would lack a part of one history, which would look like two. It is too
    late for a heal if the log was created with contents.
    """
    if not loc.name.endswith(DATABASE_LOGS) or afr.replicas.up.isdisjoint(missed_by) or not may_diverge(afr):
        return True
    name, holders = database_of(loc.name), afr.replicas.up.difference(missed_by)
    try:
        copies = await _files_at(afr, loc.parent, name)
        if copies and not new.size and holders <= _missed_writes(afr, copies):
            await afr.protocol.repairs.heal_now(copies[min(copies)].iatt.gfid)
            copies = await _files_at(afr, loc.parent, name)
    except OSError as error:  # the replica that failed is unusable, so the caller continues without it
        log_ignored(log, error)
        return True
    return not holders <= _missed_writes(afr, copies)


async def refuse_diverged_database(afr: BlameMirror, loc: Loc, outcomes: Lookups) -> None:
    """Raise EIO if a lookup has met a file of a diverged database, so that no reader combines them before a heal."""
    if not loc.named or not may_diverge(afr):
        return
    found, absent, _ = outcomes.partition()
    files = {child: copy for child, copy in copies_of(afr.replicas.keys, found).items() if copy.iatt.is_file}
    differ = absent or _missed_writes(afr, files) or len({copy.iatt.gfid for copy in files.values()}) > 1
    settled_sizes = {copy.iatt.size for copy in files.values() if not copy.record.marked and copy.iatt.size}
    if not files or not (differ or len(settled_sizes) > 1):
        return
    try:
        database = await diverged_database(afr, loc.parent, loc.name)
    except OSError as error:
        if await _each_blames_another(afr, outcomes.keys()):
            raise
        log_ignored(log, error)  # a reader does not depend on a replica that is merely stale
        return
    if database is not None:
        raise ReplicasDiffer(f"{afr.name}: {DIVERGED}")


async def _each_blames_another(afr: BlameMirror, children: Collection[int]) -> bool:
    """Return whether each heal index lists something. A replica that cannot list it counts as offline."""
    if not afr.replicas.up.issuperset(children):
        return False
    try:
        return all([await index_of(afr.children[each], afr.replicas.own_call(), [MISSED]) for each in children])
    except OSError as error:
        log_ignored(log, error)
        return False
