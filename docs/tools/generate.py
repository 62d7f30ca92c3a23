"""Write the reference pages that derive from the code: the API, commands, fops, fields, contracts and translators.

Run it with `make reference`. The pages are committed, so that they can be read and linked without building the site.
The page of a command or a translator may continue with handwritten details, which are kept.
"""

import argparse
import inspect
import re
import textwrap
from annotationlib import Format, get_annotations
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import attrs

from docs.tools import api, contents
from volgraph import translators
from volgraph.cli import COMMAND_ALIASES, COMMANDS, GROUPS
from volgraph.cli import pages as translator_pages
from volgraph.cli.completion import parsers
from volgraph.cli.pages import GENERATED, cell, write_page
from volgraph.graph import FOPS, FopKind, Translator, fops, misplaced_nodes, replies, types
from volgraph.graph.plugins.class_checks import signature_of
from volgraph.testing.conformance import catalog

REFERENCE = Path(__file__).parents[1] / "reference"


def prose(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False, break_long_words=False) + "\n"


def table(headers: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    first, *others = (f"| {' | '.join(row)} |\n" for row in (headers, *rows))
    return f"{first}{'|---' * len(headers)}|\n{''.join(others)}"


# --- commands ---------------------------------------------------------------------------------------------------------

COMMANDS_INTRODUCTION = """\
# Commands

`SPEC` is the path of a spec file, or `gluster://HOST[:PORT]/ID` to fetch the spec from a server. `SPEC:/path` is a path
inside its volume. `volgraph COMMAND --help` prints its arguments, and `volgraph --version` the version.
Options may stand before, between or after the arguments, and cannot be abbreviated. `--` ends the options.
The [command line guide](../guide/command-line.md) has examples.
"""

EXIT_STATUS = """\
## Exit status

| Status | Meaning |
|---|---|
| 0 | success |
| 1 | an invalid spec, an I/O error, or a condition that the command's page names |
| 2 | an invalid command line |
| 128 + N | signal N stopped the command; Ctrl-C gives 130 |
"""

EXIT_CONDITIONS = {
    "init": (
        "the volume is ready, or waits for the servers whose commands were printed",
        "it was refused, a file could not be copied or is in conflict, or the mount failed",
    ),
    "check": ("every spec is valid, even with warnings", "one has an error or cannot be read"),
    "show": ("the graph or spec was printed", "the spec has an error or cannot be read"),
    "explain": ("the description was printed", None),
    "new": ("the package was created", "it could not be written"),
    "convert": ("every mirror has the mode of the spec", "one is in use, unhealthy or could not be converted"),
    "rehearse": (
        "the results were printed, whatever they are",
        "the spec is invalid, accepts no write, or has a plugin that was not allowed",
    ),
    "renew": ("the certificates were written", "the authority or a certificate is missing or unusable"),
    "keygen": ("the key file was created", "it exists or could not be written"),
    "ls": ("every path was listed", "one could not be"),
    "tree": ("every directory was listed", "one could not be"),
    "cat": ("every file was printed", "one could not be read"),
    "stat": ("every path was found", "one was not"),
    "mkdir": ("every directory was created", "one could not be"),
    "rm": ("every path was removed", "one could not be"),
    "mv": ("the entry was moved", "it could not be"),
    "cp": ("everything was copied", "an entry could not be"),
    "trash": (
        "the items were listed, restored or removed",
        "one could not be, nothing was restored, or there is no trash",
    ),
    "df": ("every volume reported its space", "one did not"),
    "watch": (
        "`--help` was given (otherwise it runs until a signal)",
        "the path cannot be watched, or the output is closed",
    ),
    "mount": ("the volume was unmounted, or with `--background` is mounted", "it could not be mounted or synced"),
    "unmount": ("the volume was unmounted", "it is in use, its last sync failed, or `DIR` is not a volgraph mount"),
    "serve": ("SIGTERM or SIGINT stopped the running server", "it could not start"),
    "keep": ("SIGTERM, SIGINT or `--until-idle` stopped it", "it could not start"),
    "status": (
        "the volume is up",
        "it is down; with `--check` also if it is not healthy, and with `--strict` also if it has conflict copies",
    ),
    "heal": (
        "nothing is left to do",
        "something is pending, in conflict or failed, if an offline part may hide such files, or if `--until-healthy`"
        " times out",
    ),
    "scrub": (
        "all replicas were compared, and nothing is left to do",
        "something is pending, in conflict or failed, or if any replica or other part is offline",
    ),
    "resolve": ("nothing is left to do at the path", "the rule is invalid, or a conflict or another problem remains"),
    "versions": ("the conflict copies were listed or removed", "they could not be"),
    "lost": ("the lost files were listed or discarded", "a disk is offline, or an entry could not be removed"),
    "accept": ("the disk is in use and nothing is left to do", "it was refused, or files are lost or not healed"),
    "adopt": ("nothing is left to do", "the volume has no pool, a disk is offline, or a file needs your decision"),
    "forget": ("the replica or disk is forgotten", "that was refused"),
    "reload": ("every process runs the edited spec", "one refused it and keeps its old spec, or none is running"),
    "top": ("it has shown `--count` frames", "no process runs the volume, or one cannot be watched or has exited"),
    "restore": ("everything was restored", "something was not restored"),
    "drain": ("the disk is empty, or `--undo` succeeded", "files remain on it"),
    "balance": ("every selected file was moved", "one could not be"),
    "eject": ("the disk is released, or `--undo` succeeded", "the volume needs the disk or cannot release it"),
    "demo": ("all checks passed", "one failed, or the demo cannot run on this machine"),
    "completion": ("the script was printed", None),
}
"""When each command exits with 0, and when with 1."""

SHARED_GROUP = "spec options"
COMMON_MIN = 3
"""An option that this many commands have, with the same help text, is described only in `commands.md`."""


def arguments(parser: argparse.ArgumentParser, *, shared: bool) -> list[argparse.Action]:
    """Return a command's own arguments, or those of `SHARED_GROUP`."""
    groups = [group for group in parser._action_groups if (group.title == SHARED_GROUP) == shared]
    actions = [action for group in groups for action in group._group_actions]
    return [action for action in actions if action.help != argparse.SUPPRESS and action.dest != "help"]


def syntax(action: argparse.Action) -> str:
    """Format an argument as the manual shows it."""
    value = action.metavar or (f"{{{','.join(action.choices)}}}" if action.choices else action.dest.upper())
    if action.option_strings:
        return ", ".join(action.option_strings) + ("" if action.nargs == 0 else f" {value}")
    return {"?": f"[{value}]", "+": f"{value}...", "*": f"[{value}...]"}.get(action.nargs, value)


def with_code_spans(text: str) -> str:
    """Mark the options and environment variables in a help text as code."""
    words = r"`[^`]*`|((?<![\w-])--[a-z][a-z-]*|(?<![\w-])-[a-zA-Z]\b|\$\{\w+\}|VOLGRAPH_\w+|\S*<[\w-]+>)"
    return re.sub(words, lambda found: f"`{found[1]}`" if found[1] else found[0], text)


def argument_row(action: argparse.Action) -> tuple[str, str]:
    if action.dest == "log_level":  # its default depends on the command
        return f"`{syntax(action)}`", "what to [log](#logs) to stderr: `error`, `warning`, `info` or `debug`"
    return f"`{syntax(action)}`", cell(with_code_spans(action.help % vars(action)))


def argument_table(actions: list[argparse.Action]) -> str:
    return table(("Argument", "Description"), [argument_row(action) for action in actions])


@cache
def common_rows() -> list[tuple[str, str]]:
    """Return the rows of the options outside `SHARED_GROUP` that many commands have."""
    actions = [action for name in COMMANDS for action in arguments(parsers()[name], shared=False)]
    counts = Counter(argument_row(action) for action in actions if action.option_strings)
    return sorted(row for row, count in counts.items() if count >= COMMON_MIN)


def option_names(actions: list[argparse.Action]) -> str:
    return ", ".join(f"`{action.option_strings[0]}`" for action in actions)


def command_page(name: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    own, shared = arguments(parser, shared=False), arguments(parser, shared=True)
    options = ["[options]"] if any(action.option_strings for action in own + shared) else []
    usage = ["volgraph", name, *options, *(syntax(action) for action in own if not action.option_strings)]
    yield f"# volgraph {name}\n"
    yield f"```text\n{' '.join(usage)}\n```\n"
    yield prose(with_code_spans(parser.description))
    yield from (f"Alias: `{alias}`.\n" for alias, command in COMMAND_ALIASES.items() if command == name)
    common = [action for action in own if argument_row(action) in common_rows()]
    yield argument_table([action for action in own if action not in common])
    if common:
        yield f"[Common options](../commands.md#common-options): {option_names(common)}.\n"
    if shared:
        yield f"[Spec options](../commands.md#spec-options): {option_names(shared)}.\n"
    if parser.epilog:
        yield prose(with_code_spans(parser.epilog))
    success, failure = EXIT_CONDITIONS[name]
    yield prose(f"**Exit status:** 0 if {success}{f'; 1 if {failure}' if failure else ''}.")


def commands_page() -> Iterator[str]:
    yield COMMANDS_INTRODUCTION
    for task, group in GROUPS.items():
        rows = [(f"[`{name}`](commands/{name}.md)", each.help) for name, each in group.items()]
        yield table((task.capitalize(), "Summary"), rows)
    yield EXIT_STATUS
    yield "## Spec options\n"
    yield "The commands that read a spec share these options.\n"
    yield argument_table(arguments(parsers()["ls"], shared=True))
    yield "## Common options\n"
    yield "The page of each command names those that it has.\n"
    yield table(("Argument", "Description"), common_rows())


# --- fops -------------------------------------------------------------------------------------------------------------

FOPS_INTRODUCTION = """\
# Fops

A *fop* (file operation) is a method of every translator. This page lists those of [graph/fops.py](../../graph/fops.py)
by their `FopKind`. Their [argument and reply types](fields.md) are exported by `volgraph.graph`.
"""

FOP_HEADINGS = {
    FopKind.READ: "Reads",
    FopKind.LIST: "Directory listings",
    FopKind.DATA: "Data changes",
    FopKind.METADATA: "Metadata changes",
    FopKind.ENTRY: "Entry changes",
    FopKind.LOCK: "Locks",
    FopKind.OTHER: "Other fops",
}


def fop_signature(name: str) -> str:
    """Return the signature as a translator would write it in an override."""
    signature = signature_of(getattr(fops.Fops, name))
    parameters = [
        f"{each.name}: {each.annotation}" + ("" if each.default is each.empty else f" = {each.default}")
        for each in list(signature.parameters.values())[1:]
    ]
    reply = re.fullmatch(r"Awaitable\[(\w+)\]", signature.return_annotation)[1]
    line = f"async def {name}({', '.join(['self', *parameters])}) -> {reply}"
    if len(line) <= 92:
        return line
    wrapped = textwrap.fill(" ".join(f"{each},".replace(" ", "\0") for each in ["self", *parameters]), 88)
    return f"async def {name}(\n{textwrap.indent(wrapped, '    ')}\n) -> {reply}".replace("\0", " ")


def fop_section(name: str) -> Iterator[str]:
    text = " ".join(inspect.getdoc(getattr(fops.Fops, name)).split())
    description, _, errors = text.partition(" Errors: ")
    yield f"### {name}\n"
    yield f"```python\n{fop_signature(name)}\n```\n"
    yield prose(description)
    errors = re.sub(r"\bE[A-Z]+\b", r"`\g<0>`", errors) or "only the [common errors](#conventions)."
    yield prose(f"**Errors:** {errors}")


def fops_page() -> Iterator[str]:
    by_kind = {kind: [name for name in FOPS if FOPS[name] is kind] for kind in FopKind}
    yield FOPS_INTRODUCTION
    rows = [(f"`{kind.name}`", ", ".join(f"[{name}](#{name})" for name in names)) for kind, names in by_kind.items()]
    yield table(("Kind", "Fops"), rows)
    yield "## Conventions\n"
    yield inspect.getdoc(fops).partition("\n\n")[2] + "\n"
    for kind, names in by_kind.items():
        yield f"## {FOP_HEADINGS[kind]}\n"
        for name in names:
            yield from fop_section(name)


# --- fields -----------------------------------------------------------------------------------------------------------

FIELDS_INTRODUCTION = """\
# Fields of arguments and replies

`volgraph.graph` exports these types of the [fops](fops.md). The fields are in the order of the constructor's arguments.
Copy a record with `attrs.evolve(reply, post=iatt)`, and an `Iatt` with `iatt.replaced(size=0)`.
"""

ARGUMENT_TYPES = (types.Call, types.Loc, types.Fd, types.Iatt, types.Stat, types.NewAttributes, types.Flock)


def default_of(field: attrs.Attribute) -> str:
    if field.default is attrs.NOTHING:
        return "required"
    value = field.default.factory() if isinstance(field.default, attrs.Factory) else field.default
    return "`NULL_GFID`" if value is types.NULL_GFID else f"`{value!r}`"


def record_section(cls: type) -> Iterator[str]:
    yield f"### {cls.__name__}\n"
    yield inspect.getdoc(cls) + "\n"
    written = {name: text for base in cls.__mro__ for name, text in get_annotations(base, format=Format.STRING).items()}
    rows = [
        (f"`{each.name}`", f"`{written[each.name]}`".replace(" | ", "` or `"), default_of(each))
        for each in attrs.fields(cls)
    ]
    yield table(("Field", "Type", "Default"), rows)
    if properties := [f"`{name}`" for name, each in vars(cls).items() if isinstance(each, property)]:
        yield prose(f"**Properties:** {', '.join(properties)}.")
    if names := [name for name in FOPS if fop_signature(name).endswith(f"-> {cls.__name__}")]:
        yield prose(f"**Returned by:** {', '.join(f'[{name}](fops.md#{name})' for name in names)}.")


def fields_page() -> Iterator[str]:
    yield FIELDS_INTRODUCTION
    yield "## Arguments\n"
    for cls in ARGUMENT_TYPES:
        yield from record_section(cls)
    yield "## Replies\n"
    for _, cls in inspect.getmembers(replies, inspect.isclass):
        if cls.__module__ == replies.__name__:
            yield from record_section(cls)


# --- contracts --------------------------------------------------------------------------------------------------------

CONTRACTS_INTRODUCTION = """\
# Conformance contracts

A *contract* is a rule that every translator must follow. It is a small function that calls fops directly, and its name
states the rule. `check_conformance` runs those of the {count} that apply, reports the violated ones by name, and takes
the same names in `without=`. The [testing kit guide](../guide/testing-kit.md) shows how to use it.

That name is `Contract.title`, and also `str(contract)`. `replay=` and `changed_contracts` take it too.

A contract applies unconditionally unless it has one of these labels:

| Label | Meaning |
|---|---|
| a capability, such as `XATTRS` | A translator that lacks it may fail with EOPNOTSUPP, or omit the `JOURNAL`. |
| optional | Any translator may fail with EOPNOTSUPP. |
| brick | It applies to bricks, and to translators over a single brick. It is skipped if the stack contains a cluster. |
"""

CHAPTER_HEADINGS = {
    catalog.names: "Directory entries",
    catalog.directories: "Listings",
    catalog.contents: "File contents",
    catalog.sizes: "Sizes and ranges",
    catalog.attributes: "Attributes",
    catalog.drift: "Out-of-band changes",
    catalog.xattrs: "Extended attributes",
    catalog.permissions: "Permissions",
    catalog.locks: "Locks",
    catalog.together: "Concurrency",
    catalog.failures: "Disk failures",
    catalog.fast_paths: "Fast paths",
    catalog.journal: "The journal of a replica",
    catalog.errnos: "The errors of a replica",
    catalog.scale: "Large files and many files",
    catalog.freshness: "Stale and damaged data",
    catalog.stores: "Path stores",
}


def contracts_page() -> Iterator[str]:
    yield CONTRACTS_INTRODUCTION.format(count=len(catalog.contracts()))
    for chapter in catalog.CHAPTERS:
        source = chapter.contracts[0].run.__module__.replace(".", "/") + ".py"
        orders = f" Each runs under {chapter.orders} interleavings." if chapter.orders > 1 else ""
        faults = " Each injects a fault into all bricks." if chapter.faults else ""
        yield f"## {CHAPTER_HEADINGS[chapter]}\n"
        yield f"Defined in [{Path(source).name}](../../{source}).{orders}{faults}\n"
        lines = []
        for each in chapter.contracts:
            needs = [f"`{each.needs.name}`"] if each.needs else []
            labels = ", ".join([*needs, *["optional"] * each.optional, *["brick"] * each.brick])
            lines.append(f"- `{each.title}`{f' ({labels})' if labels else ''}\n")
        yield "".join(lines)


# --- the table of orders ----------------------------------------------------------------------------------------------

STACKABLE: dict[str, Callable[[Translator], Translator]] = {
    "afr": lambda child: translators.Afr("", [child, translators.Memory("")]),
    "unify": lambda child: translators.Unify("", [child], namespace=translators.Memory("")),
    "distribute": lambda child: translators.Distribute("", [child, translators.Memory("")]),
    "shard": lambda child: translators.Shard("", [child]),
    "cipher": lambda child: translators.Cipher("", [child]),
    "trash": lambda child: translators.Trash("", [child]),
    "follow": lambda child: translators.Follow("", [child]),
    "write-behind": lambda child: translators.WriteBehind("", [child], active=True),
    "read-ahead": lambda child: translators.ReadAhead("", [child], active=True),
    "server": lambda child: translators.Server("", [child]),
}


def placement_table() -> str:
    """Return the table of orders, which is derived from the placement declarations."""
    rows = []
    for name, upper in STACKABLE.items():
        stacks = [upper(lower(translators.Memory(""))) for lower in STACKABLE.values()]
        rows.append((name, *("**no**" if misplaced_nodes(stack) else "yes" for stack in stacks)))
    return table(("above", *STACKABLE), rows)


# --- all pages --------------------------------------------------------------------------------------------------------


def pages_with_tables() -> dict[Path, str]:
    """Return the handwritten pages that have a generated table between two comments."""

    def filled(page: Path, name: str, text: str) -> tuple[Path, str]:
        marked = rf"(?s)(<!-- {name}.*?-->).*(<!-- end of {name})"
        return page, re.sub(marked, rf"\1\n\n{text}\n\2", page.read_text())

    tables = [
        (REFERENCE / "stacking.md", "placement table", placement_table()),
        (contents.DOCS / "index.md", "contents", contents.home_contents()),
        (contents.ROOT / "README.md", "contents", contents.readme_contents()),
    ]
    return dict(filled(*each) for each in tables)


def pages() -> dict[str, str]:
    """Return the generated text of every page, by its path below `REFERENCE`."""
    own = {
        "commands.md": commands_page(),
        **{f"commands/{name}.md": command_page(name, each) for name, each in parsers().items() if name in COMMANDS},
        "fops.md": fops_page(),
        "fields.md": fields_page(),
        "contracts.md": contracts_page(),
    }
    return {
        **{name: GENERATED + "\n".join(parts) for name, parts in own.items()},
        **{f"translators/{name}": text for name, text in translator_pages.pages().items()},
    }


if __name__ == "__main__":
    for path, page in pages().items():
        write_page(REFERENCE / path, page)
    for file, page in (pages_with_tables() | api.pages()).items():
        file.write_text(page, "utf-8")
