"""Build a stack again over the same storage, as a restart of its process would. A translator opens only once."""

from collections.abc import Iterator, Mapping
from typing import Any

from volgraph.graph import Translator
from volgraph.graph.graph import written_children, written_nodes


def rebuilt(top: Translator, suffix: str = "", replaced: Mapping[Translator, Translator] | None = None) -> Translator:
    """Return a new stack in which every node is constructed with its original arguments.

    What an argument refers to, such as a directory or a dict, therefore survives, and all other state is lost. A
    `Memory` keeps its store, which stands for a disk. `suffix` is appended to every name. `replaced` maps nodes
    to those that take their places.
    """
    new: dict[Translator, Translator] = dict(replaced or {})

    def argument(node: Translator, value: Any) -> Any:
        if isinstance(value, Translator):
            return new[value] if value in new else rebuilt(value, suffix)  # an off-site target is not below its node
        if isinstance(value, Iterator):  # a generator of children, which is exhausted
            value = written_children(node)
        if isinstance(value, list | tuple) and any(isinstance(each, Translator) for each in value):
            return [argument(node, each) for each in value]
        return value

    for node in written_nodes(top):
        if node in new:
            continue
        args, kwargs = vars(node)["_made_with"]
        args, kwargs = [argument(node, each) for each in args], {key: argument(node, kwargs[key]) for key in kwargs}
        if suffix and "name" in kwargs:
            kwargs["name"] += suffix
        elif suffix and args[:1] == [node.name]:
            args[0] += suffix
        new[node] = again = type(node)(*args, **kwargs)
        again._take_storage_of(node)
    return new[top]
