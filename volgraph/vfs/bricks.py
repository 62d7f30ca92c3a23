"""A graph's local bricks, and checks for overlaps.

Bricks overlap if they would share files: equal or nested directories, or two clients of one export.
"""

import os
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from volgraph.graph import Graph, Translator
from volgraph.graph.admin import Attached, LocalDisk, find_all
from volgraph.graph.translator import implementation_of


class Overlap(NamedTuple):
    brick: str
    relation: str
    """The verb for a message: `is` or `lies inside`."""
    other: str


def bricks_of(graph: Graph) -> dict[str, str]:
    """Return the directory of each local brick by name, even if another process owns them."""
    found = {node.name: disk.directory for node, disk in find_all(graph.nodes, LocalDisk).items()}
    for attached in find_all(graph.nodes, Attached).values():
        found.update(attached.bricks)
    return found


def overlaps(directories: Mapping[str, str]) -> Iterator[Overlap]:
    """Yield every overlap among the brick directories, which are given by brick name.

    Symlinks and bind mounts are resolved where they exist on this machine. A missing directory is compared by path.
    """
    found: dict[object, str] = {}
    for name, directory in directories.items():
        other = found.setdefault(_identity(os.path.realpath(directory)), name)
        if other != name:
            yield Overlap(name, "is", other)
    for name, directory in directories.items():
        above = os.path.dirname(os.path.realpath(directory))
        while above != os.path.dirname(above):
            if (outer := found.get(_identity(above))) is not None:
                yield Overlap(name, "lies inside", outer)
                break
            above = os.path.dirname(above)


def same_exports(graph: Graph) -> Iterator[str]:
    """Yield a warning for each client that uses the same export of the same server as another."""
    found: dict[object, str] = {}
    for node in graph.nodes:
        if (served := node.served_volume) and (other := found.setdefault(served, node.name)) != node.name:
            what = f"{served[1]} of {served[0]}"
            yield f"volume {node.name}: it reaches {what}, as {other} does: a mirror would store only one replica"


def _identity(path: str) -> object:
    try:
        st = os.stat(path)
    except OSError:
        return path
    return st.st_dev, st.st_ino


def in_process_leaves(graph: Graph) -> list[Translator]:
    """Return the leaves that may keep their files in this process, so that another graph would not have them."""
    return [
        node for node in graph.nodes if not (node.below or node.remote) and implementation_of(node, LocalDisk) is None
    ]
