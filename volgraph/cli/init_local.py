"""The members of `init` that are directories of this machine: their checks, sizes and permissions. Linux only."""

import errno
import os
import stat
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from volgraph.graph import NULL_GFID, Iatt, host
from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.mounts import mount_point_of, types_by_mount_point
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.status.text import human
from volgraph.translators.cluster.access import ACL_KEYS, Access
from volgraph.translators.cluster.merge import require_mergeable
from volgraph.translators.common.mountpoints import NO_TABLE, may_create, missing_by_fstab

from .common import at_work, report
from .init_specs import Member

log = get_logger()

ENTRIES_PER_UPDATE = 100
PATHS_SHOWN = 20
EDIT_SPEC = Remedy("to add a member to that volume, edit its spec")
COMPRESSING = ("bcachefs", "btrfs", "zfs")
"""The file systems on which files may need less space than on their source."""


def check_directory(member: Member, beside: str, is_unlabelled: bool) -> None:
    """Raise an error unless a directory of this machine can become a new brick. The spec is in `beside`.

    It may be an empty brick if it `is_unlabelled`: no cluster has used it, as after an init that was abandoned.
    """
    directory, parent = os.path.realpath(member.directory), os.path.dirname(os.path.realpath(member.directory))
    if point := missing_by_fstab(Disk(), directory):
        raise refusal(errno.ENODEV, f"{point} is not mounted", Remedy("", ("mount", point)))
    exists = os.path.lexists(directory)
    if exists and not os.path.isdir(directory):
        raise OSError(errno.ENOTDIR, host.strerror(errno.ENOTDIR), directory)
    if not exists and parent != beside and not may_create(Disk(), directory):
        create = Remedy("if its disk is mounted", ("mkdir", "-p", directory))
        raise refusal(errno.ENOENT, f"{directory} does not exist, and its disk may not be mounted", create)
    if not os.access(place := directory if exists else parent, os.R_OK | os.W_OK | os.X_OK):
        raise refusal(errno.EACCES, f"{place} is not writable")
    errors, nested = list[OSError](), list[str]()
    bricks = _bricks_around(directory, errors.append, nested.append)
    is_unused = is_unlabelled and not has_files(directory)
    if brick := next((each for each in bricks if each != directory or not is_unused), ""):
        relation = "is" if brick == directory else "contains" if len(brick) > len(directory) else "is inside"
        fact = f"{directory} {relation} a brick of another volume"
        if brick == directory:
            rewrite = Remedy("if that is a pool whose spec is lost, add --pool")
        else:
            fact, rewrite = f"{fact}, {brick}", Remedy(f"to rewrite its lost spec, name {brick} itself")
        raise refusal(
            errno.EEXIST,
            fact,
            rewrite,
            EDIT_SPEC,
            Remedy(f"to use its files in a new volume, copy them to a new directory, without {STATE_DIRECTORY}"),
        )
    _refuse_nested(directory, nested)
    for error in errors:
        is_skipped = error.filename == os.path.join(directory, "lost+found")
        if isinstance(error, PermissionError) and not is_skipped:
            remedy = Remedy(f"make it readable, or use a subdirectory of {directory} as the member")
            raise refusal(errno.EACCES, f"{error.filename} is not readable", remedy)


def check_no_nested_mount(directory: str) -> None:
    """Raise EXDEV if a directory contains a mount or a btrfs subvolume."""
    nested = list[str]()
    for _ in _walk(os.path.realpath(directory), "checking", on_nested=nested.append):
        pass
    _refuse_nested(directory, nested)


def _refuse_nested(directory: str, nested: Sequence[str]) -> None:
    if not nested:
        return
    paths = ", ".join(sorted(nested)[:PATHS_SHOWN])
    if len(nested) > PATHS_SHOWN:
        paths += f" and {len(nested) - PATHS_SHOWN:,} more"
    raise refusal(
        errno.EXDEV,
        f"{directory} contains mounts or btrfs subvolumes, whose files would not be in the volume: {paths}",
        Remedy("unmount them or move them elsewhere, and later copy their files into the volume"),
        Remedy(f"or use a subdirectory of {directory} as the member"),
    )


def _bricks_around(
    directory: str, on_error: Callable[[OSError], object], on_nested: Callable[[str], object]
) -> Iterator[str]:
    """Yield the bricks at, above and below a directory."""
    above = directory
    while True:
        if os.path.lexists(os.path.join(above, STATE_DIRECTORY)):
            yield above
        if above == "/":
            break
        above = os.path.dirname(above)
    entries = _walk(directory, "checking", on_error, on_nested)
    yield from (os.path.dirname(each.path) for each in entries if each.name == STATE_DIRECTORY and each.is_dir())


def _walk(
    top: str,
    verb: str,
    on_error: Callable[[OSError], object] = lambda error: None,
    on_nested: Callable[[str], object] = lambda path: None,
) -> Iterator[os.DirEntry[str]]:
    """Yield the entries below a directory, and show their count. A brick's state directory is not entered.

    Mounts and btrfs subvolumes are passed to `on_nested` instead.
    """
    todo, count, points = [top], 0, _mount_points()
    with at_work(f"{verb} {top}") as set_text:
        while todo:
            try:
                directory = todo.pop()
                device = os.stat(directory).st_dev
                with os.scandir(directory) as entries:
                    for entry in entries:
                        count += 1
                        if count % ENTRIES_PER_UPDATE == 0:
                            set_text(f"{count:,} entries")
                        if entry.path in points or _is_on_other_device(entry, device):  # a stat of a mount may hang
                            on_nested(entry.path)
                            continue
                        yield entry
                        if entry.is_dir(follow_symlinks=False) and entry.name != STATE_DIRECTORY:
                            todo.append(entry.path)
            except OSError as error:
                on_error(error)


def _mount_points() -> set[str]:
    with ignoring(log, *NO_TABLE):
        return set(map(host.fsdecode, types_by_mount_point(Disk().mounts())))
    return set()


def _is_on_other_device(entry: os.DirEntry[str], device: int) -> bool:
    """A subvolume is not in the mount table."""
    return entry.is_dir(follow_symlinks=False) and entry.stat(follow_symlinks=False).st_dev != device


def bytes_by_holders(
    directories: Sequence[str], checkpoint: Callable[[], None] = lambda: None
) -> Counter[frozenset[str]]:
    """Return the size of the files of all directories, by the set of directories that already have their paths.

    Holes, further hard links and other file systems do not count, since a heal copies none of them.
    """
    filled, sizes = [*filter(has_files, directories)], Counter[frozenset[str]]()
    for top in filled:
        device, linked_inodes = os.stat(top).st_dev, set[int]()
        for entry in _walk(top, "measuring"):
            checkpoint()
            st, path = entry.stat(follow_symlinks=False), entry.path.removeprefix(top)
            if not stat.S_ISREG(st.st_mode) or st.st_dev != device or st.st_ino in linked_inodes:
                continue
            if st.st_nlink > 1:
                linked_inodes.add(st.st_ino)
            holders = [each for each in filled if each == top or os.path.lexists(each + path)]
            if holders[0] == top:
                sizes[frozenset(holders)] += min(st.st_size, st.st_blocks * 512)
    return sizes


def check_permissions(filled: Sequence[str]) -> None:
    """Raise EPERM if merging the directories would widen access. Once a spec exists, any use of it merges them."""
    todo = [("/", filled)] if len(filled) > 1 else []
    with at_work("comparing permissions") as set_text:
        while todo:
            path, tops = todo.pop()
            set_text(path)
            found = {top: Access.from_iatt(Iatt(NULL_GFID, os.stat(top + path)), _acls_of(top + path)) for top in tops}
            require_mergeable(path, found)
            holders = defaultdict[str, list[str]](list)
            for top in tops:
                for entry in list(os.scandir(top + path)):
                    is_skipped = path == "/" and host.fsencode(entry.name) in NO_FILES
                    if entry.is_dir(follow_symlinks=False) and not is_skipped and not os.path.ismount(entry):
                        holders[os.path.join(path, entry.name)].append(top)
            todo += [(below, each) for below, each in holders.items() if len(each) > 1]


def _acls_of(path: str) -> dict[str, bytes]:
    acls = {}
    for key in ACL_KEYS:
        try:
            acls[key] = os.getxattr(path, key)
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
    return acls


def check_file_systems(replicas: Sequence[str]) -> None:
    """Raise ENOSPC if a file system cannot hold what its replicas lack. Warn of replicas that share one."""
    existing = {each: each if os.path.isdir(each) else os.path.dirname(each) for each in replicas}
    devices = {each: os.stat(place).st_dev for each, place in existing.items()}
    sizes = bytes_by_holders(replicas if len(replicas) > 1 else ())
    for device in dict.fromkeys(devices.values()):
        sharing = [each for each in replicas if devices[each] == device]
        needed = sum(size * len(set(sharing) - holders) for holders, size in sizes.items())
        names, place = ", ".join(sharing), existing[sharing[0]]
        space = os.statvfs(place)
        free = (space.f_bavail if host.geteuid() else space.f_bfree) * space.f_frsize
        if space.f_blocks and needed > free:
            error = no_space(names, needed, free)
            file_system = types_by_mount_point(Disk().mounts()).get(host.fsencode(mount_point_of(Disk(), place)))
            if file_system not in COMPRESSING:
                raise error
            report(f"warning: unless the files compress, there is {error.strerror}")
        if len(sharing) > 1:
            report(f"warning: {names} share a file system, so they can fail together")


def no_space(name: str, needed: int, free: int) -> OSError:
    fact = f"not enough space for {name}: {human(needed)} needed, {human(free)} free"
    return refusal(errno.ENOSPC, fact, Remedy("free some space, or use a larger disk"))


def has_files(directory: str) -> bool:
    no_files = NO_FILES | {host.fsencode(STATE_DIRECTORY)}
    return os.path.isdir(directory) and not no_files.issuperset(os.listdir(host.fsencode(directory)))


def copy_owner_and_acls(source: str, target: str) -> None:
    """Copy as much as this user may, and as the two file systems support."""
    st = os.stat(source)
    with suppress(PermissionError):
        os.chown(target, -1, st.st_gid)
        os.chown(target, st.st_uid, -1)
    for key, value in _acls_of(source).items():
        try:
            os.setxattr(target, key, value)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
