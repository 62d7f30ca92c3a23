"""Mirrors over directories and in memory, as graphs and as volfiles. They follow the blame rules unless asked."""

from pathlib import Path

from tests.support.rules import STRICT, blame_mirror
from volgraph.translators import Afr, Memory, Posix


def disk_mirror(*directories, name="mirror", **options):
    """Return an afr over one posix brick per directory. Each brick is named after its directory, which must exist."""
    return blame_mirror(name, [Posix(Path(each).name, directory=str(each)) for each in directories], **options)


def memory_mirror(replicas="ab", name="mirror", **options):
    """Return an afr over one memory brick per name in `replicas`."""
    return blame_mirror(name, [Memory(each) for each in replicas], **options)


def mirror_volfile(*directories, name="mirror", options=()):
    """Return the volfile of `disk_mirror`. `options` are lines of the afr, such as `"quorum-type auto"`."""
    if not any(option.startswith("strict-writes ") for option in options):
        options = [*options, "strict-writes off"]
    has_quorum_type = any(option.startswith("quorum-type ") for option in options)
    if len(directories) == 2 and "strict-writes off" in options and not has_quorum_type:
        options = [*options, "quorum-type none"]
    lines = []
    for each in directories:
        lines += [f"volume {Path(each).name}", "  type storage/posix", f"  option directory {each}", "end-volume"]
    lines += [f"volume {name}", "  type cluster/afr", *(f"  option {option}" for option in options)]
    lines += ["  subvolumes " + " ".join(Path(each).name for each in directories), "end-volume", ""]
    return "\n".join(lines)


def recommended_disk_mirror(*directories, name="mirror", **options):
    """Like `disk_mirror`, for three or more directories."""
    return Afr.recommended(name, [Posix(Path(each).name, directory=str(each)) for each in directories], **options)


def recommended_memory_mirror(replicas="abc", name="mirror", **options):
    return Afr.recommended(name, [Memory(each) for each in replicas], **options)


def recommended_lines():
    """Return the options of the strict mirror, in the form that `mirror_volfile` takes."""
    return [f"{key} {value}" for key, value in STRICT.items()]
