"""features/snapview-client: a no-op, so that volumes with snapshots load."""

from __future__ import annotations

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class SnapviewClient(Translator):
    """Hand every fop to the volume itself, the first child. Its snapshots, the second one, are not shown.

        volume photos-snapview-client
          type features/snapview-client
          option snapshot-directory .snaps
          subvolumes photos-md-cache photos-snapd-client
        end-volume

    The type is accepted so that the volfile of a GlusterFS volume with `features.uss on` loads unchanged. The node
    costs nothing: its fops are the first child's own.
    """

    children_allowed: ClassVar[tuple[int, int | None]] = (1, 2)
    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    warning: ClassVar[str] = "snapshots are not shown"

    def __attrs_post_init__(self) -> None:
        self.children = self.children[:1]
