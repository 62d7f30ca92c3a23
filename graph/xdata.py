"""Xdata keys that several translators write or read. Those of the record of missed changes stand in `missed`."""

SUSPECT_KEY = "volgraph.suspect"
"""In the reply to a lookup of the root: 1 if the brick's machine went down while the brick was in use, so that changes
may be lost. An internal call (a pid below zero) sets it to `0` on the root, once a heal has restored them."""

ITSELF_KEY = "volgraph.itself"
"""In the xdata of an fsyncdir: put the directory and its attributes on the disk, but not the handles of all objects
that were named in it, which may take seconds."""

STATUS_KEY = "volgraph.status"
"""An extended attribute of the root, which a server answers itself: the state of each node of the volume that it
serves, as JSON."""

HEAL_KEY = "volgraph.heal"
"""An extended attribute of the root, which a server answers itself: reading it, with a request under the same key in
the xdata, heals the served volume and returns the report. See `volgraph.admin.subtrees`."""

CLIENTS_KEY = "volgraph.clients"
"""An extended attribute of the root, which a server answers itself: how many other clients are attached to the volume,
as digits."""

NOT_KNOWING_KEY = "volgraph.clients.not-knowing."
"""How the name of an extended attribute of the root begins, which a server answers itself. The keys of copies of a
mirror follow, with blanks between them. The value: how many other clients are attached that have not asked this of all
these copies, as digits. Whoever asks knows the copies from its own spec."""

KNOWING_KEY = "volgraph.clients.knowing."
"""The same, but the value says how many other clients know one of the copies. Whoever asks need not know them."""

CLOCKS_KEY = "volgraph.clocks"
"""An extended attribute of the root, which a server answers itself: the present time by the clock of each disk of the
volume, as `disk_clocks` packs it."""

APPEND_KEY = "glusterfs.write-is-append"
"""In the xdata of a writev, with any value. The reply has it, as 1, if the write began at the end of the file."""

CONTENT_KEY = "glusterfs.content"
"""In the xdata of a lookup: a number of bytes. The reply has the contents of a file that is no longer than that, nor
than the brick's own limit."""

GATHERED_SYNC_KEY = "batch-fsync"
"""In the xdata of an fsync or fsyncdir, with any value: many objects are synced at the same time, so one sync may serve
them all. The reply means, as always, that this object is on the disk."""

MARKS_FIRST_KEY = "volgraph.marks-first"
"""In the xdata of an fsync, with any value: the extended attributes that were set before, on any object, must not be
lost if what is written from now on is kept. A brick whose disk keeps this order by itself answers at once."""

PATH_KEY = "glusterfs.gfid2path"
"""An extended attribute that bricks make up: the path of an object, from the root of the brick. Volgraph's own bricks
know the paths of directories alone, and answer for others what GlusterFS prints for an unknown path."""

HANDLE_TIME_KEY = "volgraph.handle-time"
"""An extended attribute of a file: the ctime of the folder of its handle, in nanoseconds since 1970, as digits. Only a
brick that keeps handles has it."""

MOVED_BY_HAND_KEY = "trusted.glusterfs.volgraph-moved-by-hand"
"""An extended attribute of a directory that a person has moved on the brick itself: when that was, in nanoseconds since
1970, as digits. The brick sets it when it first finds the directory at its new place."""
MOVED_BY_FSCK = -1
"""In place of that time: fsck has put the directory into `lost+found`. Any other place of it is better."""

NAMELESS_KEY = "volgraph.nameless"
"""In the xdata of a `link` by root: the file may have lost its last name on the brick itself, but not its handle."""

HOLDER_KEY = "volgraph.holder"
"""In the xdata of a `statfs` of a file: a unify tells the space of the child that has the file, and in the xdata of the
reply its name."""

SETTLE_KEY = "volgraph.settle"
"""In the xdata of a healer's lookup: a bit for each kind of change (data 1, metadata 2, entry 4). A mirror first heals
the object if such a change has an unknown outcome among its replicas, and replies EBUSY if it cannot."""


# --- drift ------------------------------------------------------------------------------------------------------------
# Drift: whether anything other than a mirror has changed a file on a brick.
#
# A caller puts `DRIFT_KEY`, with any value, into the xdata of `stat`, `fstat` or `lookup`. The reply has `UNCHANGED` or
# `CHANGED` under the same key. A reply without the key means unknown: the file has no stamp, or the brick keeps none.
#
# A translator that builds one file from several below it must remove the key from its replies.

DRIFT_KEY = "volgraph.drift"

UNCHANGED = b"no"
"""The file has the size and mtime that the last change through a mirror left. This identifies the writer, not the
version: a brick that was restored from a snapshot returns it too."""

CHANGED = b"yes"
"""The size or mtime differs from the stamp. This does not prove an out-of-band edit: an older release may have written
the file, or a power loss may have dropped its latest stamp."""

OUT_OF_BAND = "out-of-band"
"""A `Call.client` that starts with this bypasses the mirrors of the graph, so its changes count as edits. Tests use it
to edit a brick below a running mirror, and a server for a client that attaches to a node below one."""

BYPASS_KEY = "volgraph.bypass"
"""In the xdata of a change, with any value: an inner mirror makes it without the mirror above, which therefore has not
journaled it. The brick treats it as an edit, and does not stamp a drifted file that the inner mirror has verified."""
