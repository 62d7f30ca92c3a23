"""Drift: whether anything other than a mirror has changed a file on a brick.

A caller puts `DRIFT_KEY`, with any value, into the xdata of `stat`, `fstat` or `lookup`. The reply has `UNCHANGED` or
`CHANGED` under the same key. A reply without the key means unknown: the file has no stamp, or the brick keeps none.

A translator that builds one file from several below it must remove the key from its replies.
"""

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
