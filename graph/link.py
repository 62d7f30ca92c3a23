"""Build a graph from a spec: look up types, parse options, connect nodes and validate the result.

All problems are reported together in one `SpecError`. `check` validates a graph built in Python by the same rules.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from attrs import define, field

from volgraph.volspec import Option, Problem, Spec, SpecError, Volume, Word
from volgraph.volspec.errors import PROBLEMS_MAX
from volgraph.volspec.fill import COMMAND_REFUSED, NO_COMMANDS
from volgraph.volspec.redaction import Text

from . import options
from .graph import Graph, children_first, exported_volume, sites_of, written_below, written_nodes
from .linking.placement import misplaced_nodes
from .linking.redaction import public_part, record_parameters, swallowed_secrets, without_secrets
from .linking.registry import ALIASES, DATA_LAYOUT_TYPES, KNOWN_TO_GLUSTERFS, USE_GLUSTERFS, Types
from .runtime.seams import Seams
from .status import one_line
from .translator import EVERYTHING, Capability, Translator

# --- validation -------------------------------------------------------------------------------------------------------

type Capabilities = frozenset[Capability]


def capabilities(node: Translator, known: Mapping[Translator, Capabilities]) -> Capabilities:
    """Return the capabilities common to the nodes below, minus those the node loses. `known` covers the nodes below."""
    able = EVERYTHING if node.below else node.leaf_capabilities
    for child in node.below:
        able &= known[child]
    return able - node.loses


def all_capabilities(nodes: Iterable[Translator]) -> dict[Translator, Capabilities]:
    """Return the capabilities of each node. `nodes` must be ordered children first."""
    known: dict[Translator, Capabilities] = {}
    for node in nodes:
        known[node] = capabilities(node, known)
    return known


def problems_of(node: Translator, known: Mapping[Translator, Capabilities]) -> Iterator[tuple[str | None, str, str]]:
    """Yield a node's problems, each as (offending option or None, message, hint)."""
    yield from node.problems()
    for child in node.below:
        if lacking := node.needs - known[child] - {Capability.JOURNAL}:  # a mirror only warns of that
            listed = ", ".join(sorted(each.value for each in lacking))
            yield (
                None,
                f"child '{child.name}' lacks required capabilities: {listed}",
                "use a child that supports all of them",
            )


class SharedVolume(NamedTuple):
    """A volume that has two exclusive owners. `parent` is the node that adds the second."""

    parent: Translator
    volume: Translator
    message: str
    hint: str


def shared_volumes(top: Translator) -> Iterator[SharedVolume]:
    """Find volumes that two `exclusive` nodes share in the graph as it was written, before any site was flattened.

    Volumes below a shared one are not reported again.
    """
    owners: dict[Translator, Translator] = {}  # the nearest exclusive node above each node
    for parent in reversed(written_nodes(top)):
        owner = parent if parent.exclusive else owners.get(parent)
        if owner is None:
            continue
        for child in written_below(parent):
            first = owners.setdefault(child, owner)
            if first is not owner:
                one, other = sorted((first.name, owner.name))
                message = (
                    f"'{child.name}' is below both '{one}' and '{other}', which would overwrite each other's state"
                )
                hint = f"give '{owner.name}' a volume of its own in place of '{child.name}'"
                yield SharedVolume(parent, child, message, hint)


def children_allowed(cls: type[Translator]) -> str:
    """Describe in words how many children a type takes."""
    low, high = cls.children_allowed
    if high == 0:
        return "no subvolumes"
    if low == high:
        return "one subvolume" if low == 1 else f"{low} subvolumes"
    if high is None:
        return f"at least {low} subvolumes" if low > 1 else f"at least {low} subvolume"
    return f"{low} to {high} subvolumes"


def check(graph: Graph) -> None:
    """Validate a graph built in Python as `link` validates a spec. Raise a SpecError that lists all problems.

    It also checks that names are unique and that no child is repeated, which volspec does for specs.
    """
    found: list[tuple[Translator, str, str]] = []
    nodes = written_nodes(graph.top)
    known = all_capabilities(nodes)
    names: set[str] = set()
    for node in nodes:
        if node.name in names:
            hint = "give each node a unique name: replication identifies replicas by name"
            found.append((node, f"several nodes are called '{node.name}'", hint))
        names.add(node.name)
        if len(set(node.children)) < len(node.children):
            found.append(
                (node, "one of its children is listed twice", "list each child once: listing it again adds no replica")
            )
        if not node.takes(len(node.children)):
            message = f"{node.type_name} does not take {len(node.children)} children"
            found.append((node, message, f"it takes {children_allowed(type(node))}"))
        found += [(node, message, hint) for _, message, hint in problems_of(node, known)]
    found += [(each.parent, each.message, each.hint) for each in shared_volumes(graph.top)]
    if found:
        raise SpecError(Problem(message, "<python>", None, node.name, hint) for node, message, hint in found)


# --- linking ----------------------------------------------------------------------------------------------------------

OWN_TYPE = (
    "for a plugin's type, install its package in this Python environment, or pass --plugin MODULE:CLASS"
    " (in Python, types={TYPE: CLASS})"
)


def link(
    spec: Spec,
    types: Mapping[str, type[Translator]] | None = None,
    top: str | None = None,
    seams: Seams | None = None,
    *,
    serve: bool = True,
) -> Graph:
    """Build the graph of a spec, without starting it or touching a disk.

    `types` maps type names to your own classes, which take precedence over installed ones. `top` names the top volume;
    the default is the last in the spec. With `serve=False` the graph binds no port, and its top is the volume that a
    server at the top would export.

    Raise a SpecError that lists every problem with its position.
    """
    if not isinstance(spec, Spec):
        raise TypeError(f"link expects a Spec from `parse` or `load`, not a {type(spec).__name__}")
    linker = _Linker(spec, Types(types))
    linker.link(spec.volumes.values())
    chosen = top if top is not None else spec.top
    if chosen not in spec.volumes:
        close = options.nearest(chosen, list(spec.volumes))
        hint = f"did you mean '{close}'?" if close else f"it has: {', '.join(list(spec.volumes)[:20])}"
        linker.problems.append(Problem(f"no volume '{chosen}' in this spec", spec.filename, None, None, hint, None))
    elif chosen in linker.nodes:
        linker.check_sharing(linker.nodes[chosen])
    if linker.problems:
        raise SpecError(sorted(linker.problems, key=_position))
    record_parameters(spec, linker.types)
    graph = Graph(linker.nodes[chosen] if serve else exported_volume(linker.nodes[chosen]), seams or Seams())
    graph.options.listen = serve
    graph.spec = None if types else spec
    linker.add_warnings(graph, chosen)
    return graph


def used_nodes(nodes: Iterable[Translator]) -> list[Translator]:
    """Return these nodes, their sites, and the volumes that their options name, which a node may run separately."""
    used = list(nodes)
    for node in used:
        used += [site for site in sites_of(node) if site not in used]
        for declared in options.options_of(type(node)):
            if declared.type is options.volume and isinstance(named := getattr(node, declared.field), Translator):
                used += [each for each in children_first(named) if each not in used]
    return used


def all_that_is_wrong(error: SpecError, types: Mapping[str, type[Translator]] | None = None) -> SpecError:
    """Extend a parse error with the problems that `link` finds in the volumes that could be parsed."""
    if error.partial is None:
        return error
    linker = _Linker(error.partial, Types(types), error.flawed)
    linker.link(volume for volume in error.partial.volumes.values() if volume.type.text)
    return SpecError(sorted([*error.problems, *linker.problems], key=_position))


def _is_from_glusterd(volume: Volume) -> bool:
    """Recognize glusterd's volfiles by a type and an option that it writes, and that other specs rarely have."""
    return volume.type.text == "debug/io-stats" or "transport.address-family" in volume.option_map


def _position(problem: Problem) -> tuple[int, int]:
    return (problem.position.line, problem.position.column) if problem.position is not None else (0, 0)


@define
class _Linker:
    spec: Spec
    types: Types
    flawed: frozenset[str] = frozenset()
    """Volumes that were only partly parsed. An option that seems to be missing there may have been given."""
    nodes: dict[str, Translator] = field(factory=dict)
    known: dict[Translator, Capabilities] = field(factory=dict)
    problems: list[Problem] = field(factory=list)

    def link(self, volumes: Iterable[Volume]) -> None:
        """Build the nodes in order, recording up to `PROBLEMS_MAX` problems."""
        self.spec.redactor.classify(partial(public_part, self.types))
        for volume in volumes:
            if len(self.problems) >= PROBLEMS_MAX:
                self._problem(volume, volume.name, f"there are more errors; the first {PROBLEMS_MAX} are shown", None)
                return
            self._volume(volume)

    def check_sharing(self, top: Translator) -> None:
        """Only the volumes below `top` count: a spec may describe alternatives over the same bricks."""
        for parent, child, message, hint in shared_volumes(top):
            volume = self.spec.volumes[parent.name]
            word = next((each for each in volume.subvolumes if each.text == child.name), volume.name)
            self._problem(volume, word, message, hint)

    def add_warnings(self, graph: Graph, top: str) -> None:
        """Set the warnings of the linked graph.

        glusterd writes dozens of settings without effect. In a fetched spec the user cannot change them, so none is
        reported. In a saved one, only `check` and servers report the options that a type always ignores.
        """
        fetched = {each for node in graph.nodes if node.exchanges_child for each in children_first(node)}
        is_generated = any(map(_is_from_glusterd, self.spec.volumes.values()))
        used = set(used_nodes(graph.nodes))
        for name, node in self.nodes.items():
            if node in fetched:
                continue
            ignored, declared = self._ignored_options(name), options.option_warnings([node])
            graph.warnings += ignored + declared
            if node in used:
                graph.option_warnings += declared if is_generated else ignored + declared
            if node.warning:
                graph.warnings.append(f"volume {name}: {node.type_name}: {node.warning}")
        graph.warnings += [f"volume {name}: {text}" for name, node in self.nodes.items() for text in node.warnings()]
        graph.warnings += [one_line(each.message, each.remedies) for each in misplaced_nodes(graph.top)]
        graph.warnings += self.spec.warnings()
        unused = [name for name, node in self.nodes.items() if node not in used]
        graph.warnings += [f"volume {name}: not used below {top}" for name in unused]

    def _ignored_options(self, name: str) -> list[str]:
        """Return one warning that names all options of a volume that its type ignores, if there are any."""
        keys = [f"'{key}'" for key in options.ignored(type(self.nodes[name]), self.spec.volumes[name].option_map)]
        what = "option {} has" if len(keys) == 1 else "options {} have"
        return [f"volume {name}: {what.format(', '.join(keys))} no effect here"] if keys else []

    def _volume(self, volume: Volume) -> None:
        """Build the node of one volume, or record why that fails.

        A volume above a broken one gets no node but is still checked where possible. Each mistake is reported once.
        """
        cls = self._class(volume)
        if cls is None:
            return
        fields, bad = options.read_text(cls, volume.option_map, self.spec.folder)
        bad |= self._needed_commands(volume, cls) | swallowed_secrets(volume, cls)
        written = {option.key.text: option for option in volume.options}
        for key, wrong in bad.items():
            word = written[key].value if wrong.in_value else written[key].key
            message = wrong.message if self.spec.redactor.is_public(word) else wrong.redacted or wrong.message
            self._problem(volume, word, message, wrong.hint)
        reported = bad or volume.name.text in self.flawed  # a missing option may be one that failed to parse
        absent = [] if reported else list(self._missing_parts(volume, cls))
        for message, hint in absent:
            self._problem(volume, volume.name, message, hint)
        self._fill_in_nodes(volume, cls, fields, written)
        children = tuple(self.nodes[child.text] for child in volume.subvolumes if child.text in self.nodes)
        if reported or absent or len(children) < len(volume.subvolumes) or None in fields.values():
            return
        try:
            node = cls(volume.name.text, children, **fields)
        except ValueError as error:
            hint = f"see volgraph explain {volume.type}"
            self._problem(volume, volume.name, without_secrets(str(error), volume, cls), hint)
            return
        self._add_node(volume, node)

    def _needed_commands(self, volume: Volume, cls: type[Translator]) -> dict[str, options.OptionError]:
        """Return an error for each option that takes effect, and whose command in backticks was not run."""
        keys = [each.key.text for each in volume.options if each.value.position in self.spec._skipped_commands]
        needed = [key for key in keys if key not in options.ignored(cls, volume.option_map)]
        return dict.fromkeys(needed, options.OptionError(COMMAND_REFUSED, NO_COMMANDS, in_value=True))

    def _add_node(self, volume: Volume, node: Translator) -> None:
        """Register a volume's node, and record the problems that it reports."""
        values = {option.key.text: option.value for option in volume.options}
        node.type_name = volume.type.text
        for option, message, hint in problems_of(node, self.known):
            message, hint = (without_secrets(text, volume, type(node)) for text in (message, hint))
            self._problem(volume, values.get(option or "", volume.name), message, hint)
        self.known[node] = capabilities(node, self.known)
        self.nodes[volume.name.text] = node

    def _class(self, volume: Volume) -> type[Translator] | None:
        name = volume.type.text
        try:
            return self.types[name]
        except KeyError:
            pass
        except ValueError as error:
            self._problem(volume, volume.type, str(error), "check the plugin's entry point")
            return None
        if name in DATA_LAYOUT_TYPES:
            why, hint = DATA_LAYOUT_TYPES[name], f"{USE_GLUSTERFS}; {OWN_TYPE}"
            self._problem(volume, volume.type, f"type '{name}' is not supported here: {why}", hint)
            return None
        if name in KNOWN_TO_GLUSTERFS:
            hint = f"if you mean GlusterFS's type, remove the volume; {OWN_TYPE}"
            self._problem(volume, volume.type, f"type '{name}' is known to GlusterFS, not supported here", hint)
            return None
        close = self._similar_type(name)
        hint = f"did you mean '{close}'?" if close else f"volgraph explain lists the types; {OWN_TYPE}"
        self._problem(volume, volume.type, t"unknown type {volume.type}", hint)
        return None

    def _similar_type(self, name: str) -> str | None:
        """Return the installed type that was probably meant. A matching category alone is not enough."""
        close = options.nearest(name, [*self.types, *ALIASES])
        if close is None or options.nearest(name.rpartition("/")[2], [close.rpartition("/")[2]]) is None:
            return None
        return close

    def _missing_parts(self, volume: Volume, cls: type[Translator]) -> Iterator[tuple[str, str]]:
        """Yield a message and a hint for each missing required option, and for a wrong number of subvolumes."""
        name, source = volume.type.text, self.spec.source
        for option in options.missing(cls, volume.option_map):
            wanted = f"{option.key}: <{option.type.name}>", f"option {option.key} <{option.type.name}>"
            hint = f"add to its options: {wanted[0]}" if source is not None and source.is_yaml else f"add: {wanted[1]}"
            yield f"{name} needs option '{option.key}'", hint
        count = len(volume.subvolumes)
        if not cls.takes(count):
            yield (
                f"{name} takes {children_allowed(cls)}, not {count}",
                cls.children_hint,
            )

    def _fill_in_nodes(
        self, volume: Volume, cls: type[Translator], fields: dict[str, Any], written: Mapping[str, Option]
    ) -> None:
        """Replace volume names in options with their nodes, or with None if that volume's problems were reported."""
        for declared in options.options_of(cls):
            if declared.type is not options.volume or declared.field not in fields:
                continue
            name = fields[declared.field]
            fields[declared.field] = self.nodes.get(name)
            if name not in self.spec.volumes and not self.spec.name_lost:
                key, value = next((key, option.value) for key, option in written.items() if declared.matches(key))
                close = options.nearest(name, list(self.spec.volumes))
                hint = f"did you mean '{close}'?" if close else "define that volume earlier in the file"
                self._problem(volume, value, t"option '{key}' refers to an unknown volume: {value}", hint)

    def _problem(self, volume: Volume, word: Word, message: Text, hint: str | None) -> None:
        self.problems.append(self.spec.problem(message, word.position, volume.name.text, hint))
