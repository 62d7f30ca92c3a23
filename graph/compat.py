"""Released names that the framework no longer uses. Plugins that override, set or read them keep working."""

from __future__ import annotations

from typing import ClassVar


class RetiredHooks:
    """The retired members of `Translator`."""

    waits_in_any_task: ClassVar[bool] = False
    gives_back_fds: ClassVar[bool] = False
