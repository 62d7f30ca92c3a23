"""heal --lost: list the files of a `cluster/unify` that no disk has any more, and remove their entries."""

from __future__ import annotations

import argparse
import errno

from ..healing import look_over
from ..health import missing_children
from ..probing import present_state
from ..shell_words import SpecWords
from .arguments import VolumePath, spec_options_of
from .found_lines import found_lines
from .heal_report import missing_lines
from .specs import opened


async def lost_files(args: argparse.Namespace, where: VolumePath) -> int:
    """List or discard lost files. While a disk is offline, nothing counts as lost and nothing is removed."""
    words = SpecWords(where.spec, spec_options_of(args))
    async with opened(args, where.spec) as volume:
        try:
            found = await look_over(volume.graph, where.path, change=args.discard, discard=args.discard)
        except OSError as error:
            if args.discard and error.errno == errno.ENOTCONN:
                error.strerror = "nothing is removed, as a disk that is away may have the files"
            raise
        missing = missing_children(await present_state(volume.graph))
    kind = "discarded" if args.discard else "lost"
    for line in found_lines([each for each in found if each.kind in (kind, "failed")], words, where.path):
        print(line)
    print(f"{sum(each.kind == kind for each in found):,} {kind}")
    for line in missing_lines(missing, words):
        print(line)
    return int(bool(missing) or any(each.kind == "failed" for each in found))
