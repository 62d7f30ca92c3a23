"""Adoption of a brick that was copied from another disk. It runs when the brick is opened.

A copy has new inode numbers, by which a sidecar identifies objects. One made without hard links, as by `rsync -aAX`,
also has a separate file for each name and each handle. Untreated, such files would count as added out of band, and
lose their gfids and counters.

The names of a file are linked again first, and its handle last, so the next start can resume an interrupted run. A name
is replaced only by a file with equal contents. If it is not certain which file a name belongs to, no name is changed,
and the brick does not start.
"""

import errno
import hashlib
import os
import stat as mode_bits
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import NamedTuple

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.status import Remedy, refusal
from volgraph.translators.storage.strict.parking import PARKING_GFID, parse_parked_name

from .brick import LINK_REFUSED, Brick
from .handles import NEW, handle_name
from .paths import NOWHERE, READ_FILE, Place, is_at, itself, list_directory, touch, where
from .recovery import all_handles
from .space import FULL
lazy from .sidecar import SidecarMetadata

log = get_logger("posix")

SAMPLE = 16
"""The number of objects sampled to decide whether the brick is a copy."""
CANARY, CANARY_LINK = b"volgraph.linked.1", b"volgraph.linked.1.link"
"""Two names of one empty file below `.glusterfs`, which a copy without hard links separates."""
_STAGED = NEW + b"/relinked"
_BLOCK_BYTES = 1 << 20


class Name(NamedTuple):
    """A directory entry that is not a directory."""

    place: Place
    st: os.stat_result


class Contents(NamedTuple):
    kind: int
    size: int
    digest: bytes | None
    """None if this user may not read the file."""


type Files = dict[Gfid, list[Name]]
"""The names of each file. The first has the inode that is kept."""


# --- bricks with xattrs -----------------------------------------------------------------------------------------------


def restore_hard_links(brick: Brick, directory: str) -> None:
    """If the brick was copied without hard links, link the names that have one gfid. May raise EUCLEAN."""
    disk, fd = brick.disk, brick.fd
    try:
        canary = disk.stat(CANARY, dir_fd=fd, follow_symlinks=False)
    except FileNotFoundError:  # a new brick, or one from GlusterFS or a release up to 0.6.0
        is_split = _has_split_handles(brick)
    else:
        is_split = not is_at(disk, fd, CANARY_LINK, canary)
        if not is_split:
            with best_effort(log):  # with another mtime, a repeated rsync replaces both names again
                disk.utime(CANARY, dir_fd=fd, follow_symlinks=False)
            return
    if is_split:
        touch(disk, CANARY, fd)  # the sample cannot detect an interrupted run
        disk.fsync(fd)
        _relink(brick, directory, _files_by_xattr(brick, directory))
    with ignoring(log, *FULL):
        touch(disk, CANARY_LINK, fd)
        _link_over(brick, fd, CANARY_LINK, fd, CANARY)


def _has_split_handles(brick: Brick) -> bool:
    """Return whether most sampled handles of files have no other link."""
    files = (gfid for gfid in all_handles(brick) if brick.handles.place(gfid) is None)
    are_split = [st.st_nlink == 1 for gfid in islice(files, SAMPLE) if (st := brick.handles.stat(gfid)) is not None]
    return sum(are_split) * 2 > len(are_split)


def _files_by_xattr(brick: Brick, directory: str) -> Files:
    files: Files = defaultdict(list)
    for name in _walk(brick, lambda parent: None):
        at = where(brick.directory(name.place[0]), name.place[1])
        if (claim := brick.metadata.claim(at, name.st, name.place)) is not None:
            files[claim[0]].append(name)
    for gfid, names in files.items():
        if len({name.st.st_ino for name in names}) > 1:
            names.sort(key=lambda name: not is_at(brick.disk, brick.fd, handle_name(gfid), name.st))
            contents = _contents_at(brick, names[0])
            for name in names[1:]:
                if name.st.st_ino != names[0].st.st_ino and _contents_at(brick, name) != contents:
                    raise _refused(brick, directory, name, f"differs from its link {_path(brick, names[0])}")
    return files


# --- bricks with a sidecar --------------------------------------------------------------------------------------------
# The sidecar has the current location of a directory, and of a file without a handle. For any other file it has only
# the first name, which may since have been renamed. Such a file is identified by its handle: through the inode, or, if
# the handle has become a separate copy, through the contents.


def adopt_copied_brick(brick: Brick, sidecar: SidecarMetadata, directory: str) -> None:
    """If the brick is a copy, record each object's new inode number. Must precede any other use of the sidecar.

    Raises EUCLEAN if its hard links were lost and cannot be restored.
    """
    if not _is_copy(brick, sidecar):
        return
    with sidecar.renumbering():
        names = list(_walk(brick, lambda parent: _record_by_location(brick, sidecar, parent)))
        names = [name for name in names if sidecar.claim(b"", name.st, name.place) is None]
        inodes = {name.st.st_ino for name in names}
        split: dict[Gfid, os.stat_result] = {}
        places: dict[Gfid, Place] = {}
        for gfid, place in sidecar.earlier_files():
            if (handle := brick.handles.stat(gfid)) is None:
                continue
            if handle.st_ino not in inodes:
                split[gfid], places[gfid] = handle, place
            elif sidecar.claim(b"", handle, place) is None:  # a deduplicator may have linked two handles
                sidecar.record(gfid, b"", handle, place)
        names = [name for name in names if sidecar.claim(b"", name.st, name.place) is None]
        if split:
            files = _files_by_contents(brick, directory, names, split, places)
            _relink(brick, directory, files)
            for gfid, (first, *_) in files.items():
                sidecar.record(gfid, b"", first.st, first.place)
    brick.owner.swept = False  # the sweep removes the handles and rows that are left over


def _is_copy(brick: Brick, sidecar: SidecarMetadata) -> bool:
    """Return whether most sampled objects have a different inode number than the sidecar records.

    A handle is a hard link to its file, so regardless of renames its inode number differs from the record only in a
    copy, or after a deduplicator. If there are no handles, the entries of the root are compared instead.
    """
    moved = []
    for gfid, number in sidecar.file_inodes(SAMPLE):
        with _skipping_missing():
            handle = brick.handles.stat(gfid)
            if handle is not None:
                moved.append(handle.st_ino != number and not brick.is_foreign_handle(gfid, handle))
    if not moved:
        for name, number in sidecar.root_inodes(SAMPLE):
            with _skipping_missing():
                st = brick.disk.stat(name, dir_fd=brick.root_fd, follow_symlinks=False)
                moved.append(st.st_ino != number)
    return sum(moved) * 2 > len(moved)


def _record_by_location(brick: Brick, sidecar: SidecarMetadata, parent: Gfid) -> None:
    """Record the entries of a directory that no hard link identifies."""
    for name, kind, gfid in sidecar.earlier_in(parent):
        has_link = kind != mode_bits.S_IFDIR and brick.handles.stat(gfid) is not None
        if has_link or sidecar.locations_of(gfid):
            continue
        with _skipping_missing():
            fd, place = brick.directory(parent), (parent, name)
            st = brick.disk.stat(name, dir_fd=fd, follow_symlinks=False)
            if mode_bits.S_IFMT(st.st_mode) == kind and sidecar.claim(where(fd, name), st, place) is None:
                sidecar.record(gfid, where(fd, name), st, place)


def _files_by_contents(
    brick: Brick,
    directory: str,
    names: Sequence[Name],
    handles: Mapping[Gfid, os.stat_result],
    places: Mapping[Gfid, Place],
) -> Files:
    """Assign names to the handles that have their contents. `places` has the first name of each file."""
    twins: dict[Contents, dict[Gfid, os.stat_result]] = defaultdict(dict)
    for gfid, st in handles.items():
        twins[_contents(brick, brick.fd, handle_name(gfid), st)][gfid] = st
    groups: dict[Contents, list[Name]] = defaultdict(list)
    for name in names:
        groups[_contents_at(brick, name)].append(name)
    files: Files = {}
    unmatched: dict[Place, Name] = {}
    for contents, group in groups.items():
        if contents not in twins:
            unmatched.update({name.place: name for name in group})
            continue
        matched = _match_twins(group, twins[contents], places, is_readable=contents.digest is not None)
        if isinstance(matched, Name):
            raise _refused(brick, directory, matched, "cannot be told apart from other files")
        files.update(matched)
    for gfid, st in handles.items():  # a file that was written between the copies of its name and its handle
        changed = unmatched.get(places[gfid])
        if gfid not in files and changed is not None and changed.st.st_mode == st.st_mode:
            files[gfid] = [unmatched.pop(changed.place)]
    return files


def _match_twins(
    names: Sequence[Name], handles: Mapping[Gfid, os.stat_result], places: Mapping[Gfid, Place], is_readable: bool
) -> Files | Name:
    """Assign names to handles, all with equal contents, by attributes and then by location.

    If that is not certain, return an ambiguous name instead.
    """
    if len(names) == len(handles) == 1:
        return {gfid: list(names) for gfid in handles}
    by_attributes: dict[tuple[int, int], set[Gfid]] = defaultdict(set)
    by_place: dict[Place, set[Gfid]] = defaultdict(set)
    for gfid, st in handles.items():
        by_attributes[st.st_mtime_ns, st.st_mode].add(gfid)
        by_place[places[gfid]].add(gfid)
    files: Files = defaultdict(list)
    for name in names:
        candidates = by_attributes[name.st.st_mtime_ns, name.st.st_mode]
        if name.place[0] == PARKING_GFID:
            candidates = {parse_parked_name(name.place[1])[0]}
        elif len(candidates) != 1:  # none if the copy has not preserved mtimes
            candidates = by_place[name.place] & candidates if candidates else by_place[name.place]
        if len(candidates) != 1:
            return name
        files[next(iter(candidates))].append(name)
    links = [name for _, *others in files.values() for name in others]
    has_nameless = len(files) < len(handles)  # a link may be the name of such a file
    return links[0] if links and (has_nameless or not is_readable) else files


# --- both kinds -------------------------------------------------------------------------------------------------------


def _walk(brick: Brick, before_listing: Callable[[Gfid], None]) -> Iterator[Name]:
    """Yield the entries of all directories that have a gfid, including parked ones."""
    disk, waiting = brick.disk, deque([ROOT_GFID, PARKING_GFID] if brick.parking.exists else [ROOT_GFID])
    while waiting:
        parent, entries = waiting.popleft(), list[bytes]()
        before_listing(parent)
        with _skipping_missing():
            entries = _entries(brick, parent)
        for entry in entries:
            with _skipping_missing():
                fd = brick.directory(parent)
                st = disk.stat(entry, dir_fd=fd, follow_symlinks=False)
                if not mode_bits.S_ISDIR(st.st_mode):
                    if brick.is_own_device(fd, entry, st):
                        yield Name((parent, entry), st)
                elif (gfid := brick.find_and_repair(parent, fd, entry).gfid) != NULL_GFID:
                    waiting.append(gfid)


def _entries(brick: Brick, parent: Gfid) -> list[bytes]:
    if parent == PARKING_GFID:
        return list(brick.parking.names.values())
    return [name for name in sorted(list_directory(brick.disk, brick.directory(parent))) if (parent, name) != NOWHERE]


@contextmanager
def _skipping_missing() -> Iterator[None]:
    """Skip objects that no longer exist, are below a mount, or that this user cannot access."""
    with ignoring(log, errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.EXDEV, errno.EACCES):
        yield


def _contents_at(brick: Brick, name: Name) -> Contents:
    return _contents(brick, brick.directory(name.place[0]), name.place[1], name.st)


def _contents(brick: Brick, dir_fd: int, name: bytes, st: os.stat_result) -> Contents:
    disk, kind = brick.disk, mode_bits.S_IFMT(st.st_mode)
    if kind == mode_bits.S_IFLNK:
        return Contents(kind, st.st_size, disk.readlink(name, dir_fd=dir_fd))
    if kind != mode_bits.S_IFREG:
        return Contents(kind, st.st_rdev, b"")
    try:
        fd = disk.open(name, READ_FILE, dir_fd=dir_fd)
    except PermissionError:
        return Contents(kind, st.st_size, None)
    try:
        digest, offset = hashlib.sha256(), 0
        while block := disk.pread(fd, min(_BLOCK_BYTES, st.st_size + 1), offset):
            digest.update(block)
            offset += len(block)
        return Contents(kind, offset, digest.digest())
    finally:
        disk.close(fd)


def _relink(brick: Brick, directory: str, files: Files) -> None:
    """Make all names of each file, and its handle, links to the inode of its first name."""
    disk = brick.disk
    for first, *others in files.values():
        for name in others:
            if name.st.st_ino != first.st.st_ino:
                _relink_name(brick, directory, first, name)
    disk.syncfs(brick.fd)  # a linked handle counts as proof that the file's names are linked
    for gfid, (first, *_) in files.items():
        if not is_at(disk, brick.fd, handle_name(gfid), first.st):
            _relink_handle(brick, gfid, first)
    disk.syncfs(brick.fd)


def _relink_name(brick: Brick, directory: str, first: Name, name: Name) -> None:
    disk, source_fd, fd = brick.disk, brick.directory(first.place[0]), brick.directory(name.place[0])
    before = disk.fstat(fd)
    try:
        _link_over(brick, source_fd, first.place[1], fd, name.place[1])
    except OSError as error:
        if error.errno not in LINK_REFUSED:
            raise
        raise _refused(brick, directory, name, f"cannot be linked again ({error.strerror})") from None
    log.info("brick %s: replaced the copy %s by a link to %s", directory, _path(brick, name), _path(brick, first))
    with best_effort(log):  # the directory may belong to another user
        disk.utime(itself(fd), ns=(before.st_atime_ns, before.st_mtime_ns))


def _relink_handle(brick: Brick, gfid: Gfid, first: Name) -> None:
    try:
        _link_over(brick, brick.directory(first.place[0]), first.place[1], brick.fd, brick.handles.prepare(gfid))
    except OSError as error:
        if error.errno not in LINK_REFUSED or not brick.metadata.apart:
            raise
        brick.handles.remove(gfid)  # the sidecar provides the location


def _link_over(brick: Brick, source_fd: int, source: bytes, target_fd: int, target: bytes) -> None:
    """Atomically replace `target` by a link to `source`."""
    disk = brick.disk
    with suppress(FileNotFoundError):
        disk.unlink(_STAGED, dir_fd=brick.fd)
    disk.link(source, _STAGED, src_dir_fd=source_fd, dst_dir_fd=brick.fd, follow_symlinks=False)
    disk.rename(_STAGED, target, src_dir_fd=brick.fd, dst_dir_fd=target_fd)


def _path(brick: Brick, name: Name) -> str:
    return os.fsdecode(os.path.join(brick.handles.path(name.place[0]) or b"", name.place[1]))


def _refused(brick: Brick, directory: str, name: Name, reason: str) -> OSError:
    return refusal(
        errno.EUCLEAN,
        f"brick {directory} was copied without its hard links (rsync -H), and {_path(brick, name)} {reason}",
        Remedy("copy the original again, into an empty directory, with rsync -aHAX or cp -a"),
        Remedy("without the original, keep this directory, and copy its files into a new volume or heal a new disk"),
    )
