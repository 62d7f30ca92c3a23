"""What a follower stores on the volume itself: an id, and a summary of the last round. Both are xattrs of the root."""

import errno
import json
from contextlib import suppress

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Translator, host
from volgraph.graph.helpers import INTERNAL_PID

ID_KEY = "trusted.volgraph.follow.id"
SUMMARY_PREFIX = "trusted.volgraph.follow.last."
"""Followed by a hash of the target's location."""
TEXT_MAX = 200
"""The xattrs of a directory share a few kilobytes."""


async def _read(child: Translator, key: str) -> bytes:
    try:
        return bytes((await child.getxattr(Call(), ROOT_LOC, key)).values.get(key, b""))
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        return b""


async def volume_id(child: Translator) -> str:
    """Return the id by which a target knows its volume, or "" if the volume has never had a target."""
    return (await _read(child, ID_KEY)).decode(errors="replace")


async def new_volume_id(child: Translator) -> str:
    """Give the volume an id, durably, and return it."""
    with suppress(FileExistsError):  # another follower of this volume was faster
        await child.setxattr(Call(), ROOT_LOC, {ID_KEY: child.seams.new_gfid().hex().encode()}, host.XATTR_CREATE)
    await child.fsyncdir(Call(pid=INTERNAL_PID), Fd(ROOT_GFID, is_dir=True))
    return await volume_id(child)


@attrs.frozen
class Summary:
    """The outcome of the last round. It lets a new process estimate the lag, and never decides which files are sent."""

    began: int = 0
    """The start of the last round that ran to its end, in nanoseconds since the epoch."""
    objects: int = 0
    bytes: int = 0
    since: int = 0
    """This and the two fields above describe what that round left unsent."""
    note: str = ""
    """Why it was left."""
    note_cause: str = ""
    """The problem code of that note, if only the operator can fix it."""
    note_path: str = ""
    """The file that the note names, unless its path is too long."""
    history_bytes: int = 0
    error: str = ""
    """Why the last round failed, if it did."""
    cause: str = ""
    """The problem code of that error, if only the operator can fix it."""
    failed_at: int = 0
    """The first of the failures since the last round that succeeded."""
    scope: str = ""
    """A hash of the options that decided what the round sent, and how."""
    highest_label: int = 0
    """The latest date of any state in the index."""
    skew: int = 0
    """The target's clock minus the sender's, if they disagree."""
    is_expiry_held: bool = False

    @classmethod
    async def read(cls, child: Translator, key: str) -> Summary:
        with suppress(ValueError, AttributeError):
            stored, default = json.loads(await _read(child, key)), attrs.asdict(cls())
            return cls(**{name: value for name, value in stored.items() if type(value) is type(default.get(name, cls))})
        return cls()

    async def write(self, child: Translator, key: str) -> None:
        fields = attrs.asdict(attrs.evolve(self, note=self.note[:TEXT_MAX], error=self.error[:TEXT_MAX]))
        if len(self.note_path) > TEXT_MAX:
            del fields["note_path"]
        value = json.dumps({name: value for name, value in fields.items() if value}, separators=(",", ":"))
        await child.setxattr(Call(), ROOT_LOC, {key: value.encode()})
