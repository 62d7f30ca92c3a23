"""The `Memory` translator and its table of fops."""

from __future__ import annotations

from collections.abc import Awaitable

import attrs

from volgraph.graph import Call
from volgraph.graph.glances import Paths, Seen, by_lookups

from . import attributes, contents, listing, locking, names, xattrs
from .node import MemoryNode


@attrs.define(eq=False)
class Memory(MemoryNode):
    """A brick in memory, modelled on storage/posix: for tests, simulation and scratch volumes.

        volume scratch
          type storage/memory
          option size-limit 64MB
        end-volume

    Every fop is answered at once, except for a lock that has to wait. As in storage/posix, locks and the heal index
    are part of the brick. Callers other than root may do what mode, owner and access control list allow.

    Unlike storage/posix, `rmdir` ignores `xflags` and never removes a tree, and `O_TRUNC` has no effect together with
    `O_RDONLY`.

    The brick keeps two images: the present one, and the one that survives a loss of power. fsync copies the contents,
    size and xattrs of a file into the second, fsyncdir the names of a directory. `crash("synced")` goes back to the
    second image, as a disk does when the power goes. On a store with a journal
    (`Memory("m", store=MemoryStore(journal=True))`) a crash may also leave some of the changes that were not synced:
    see `Keep`.
    """

    waits_in_any_task = True
    refuses_others = True

    @property
    def flush_only_unlocks(self) -> bool:
        return True

    @property
    def whole_files(self) -> bool:
        return True

    @property
    def takes_glances(self) -> bool:
        return True

    def glances(self, call: Call, paths: Paths) -> Awaitable[Seen]:
        return by_lookups(self.lookup, call, paths)

    # Each fop is a function that takes `self`, defined in the module named here. Assigning it in the class body makes
    # it an ordinary method, with no extra call overhead, which a subclass can override.

    # --- directory entries -------------------------------------------------------------------------------------------

    lookup = names.lookup
    mknod = names.mknod
    mkdir = names.mkdir
    symlink = names.symlink
    create = names.create
    link = names.link
    unlink = names.unlink
    rmdir = names.rmdir
    rename = names.rename

    opendir = listing.opendir
    readdir = listing.readdir
    readdirp = listing.readdirp
    fsyncdir = listing.fsyncdir

    # --- contents ----------------------------------------------------------------------------------------------------

    open = contents.open
    readv = contents.readv
    writev = contents.writev
    truncate = contents.truncate
    ftruncate = contents.ftruncate
    fallocate = contents.fallocate
    discard = contents.discard
    zerofill = contents.zerofill
    seek = contents.seek
    rchecksum = contents.rchecksum
    copy_file_range = contents.copy_file_range
    flush = contents.flush
    fsync = contents.fsync

    # --- attributes --------------------------------------------------------------------------------------------------

    stat = attributes.stat
    fstat = attributes.fstat
    access = attributes.access
    readlink = attributes.readlink
    setattr = attributes.setattr
    fsetattr = attributes.fsetattr
    statfs = attributes.statfs

    getxattr = xattrs.getxattr
    fgetxattr = xattrs.fgetxattr
    setxattr = xattrs.setxattr
    fsetxattr = xattrs.fsetxattr
    removexattr = xattrs.removexattr
    fremovexattr = xattrs.fremovexattr
    xattrop = xattrs.xattrop
    fxattrop = xattrs.fxattrop

    # --- locks -------------------------------------------------------------------------------------------------------

    lk = locking.lk
    inodelk = locking.inodelk
    finodelk = locking.finodelk
    entrylk = locking.entrylk
    fentrylk = locking.fentrylk
