"""The API pages: signatures and docstrings as Markdown.

A page is its own list of names. Its title, `##` headings and their introductions are handwritten. Each `###` heading
names an object, and the text from there to the next `##` or `###` heading is generated. If a signature uses a name of
volgraph that has no heading, a legend below it defines that name.
"""

import ast
import builtins
import re
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import product
from pathlib import Path

from docs.tools.definitions import FUNCTIONS, ROOT, Definition, find, lineage, members

PAGES = ROOT / "docs/reference/api"
ENTRY = re.compile(r"^### `(\S+)`\n.*?(?=^###? |\Z)", re.MULTILINE | re.DOTALL)
WIDTH = 120
INDEXED_MIN = 10  # a class with this many methods begins with links to them

UNEXPORTED = {
    "File": "volgraph.vfs.file",
    "FileSync": "volgraph.sync.file",
    "DirEntry": "volgraph.vfs.dirs",
    "StrPath": "volgraph.errors",
    "Redundancy": "volgraph.admin.health",
    "NextCommand": "volgraph.admin.health",
    "Changes": "volgraph.vfs.watch",
    "ChangesSync": "volgraph.sync.watch",
    "Tasks": "volgraph.graph.runtime.tasks",
    "Clock": "volgraph.graph.runtime.seams",
    "Contract": "volgraph.testing.conformance.harness",
    "Row": "volgraph.testing.rehearsal.report",
    "Finding": "volgraph.testing.rehearsal.report",
    "Mirror": "volgraph.testing.mirror",
    "volume": "volgraph.testing.plugin",
    "mirror": "volgraph.testing.plugin",
}
"""The modules of the objects that users get without an import. Their headings have no module, as that may change."""

NOT_CONSTRUCTED = {
    *UNEXPORTED,
    *("volgraph.Volume", "volgraph.VolumeSync", "volgraph.TrashItem", "volgraph.translators.base.Change"),
    *("volgraph.testing.SimCluster", "volgraph.testing.StackMachine"),
}
"""The classes whose constructor is not public."""

ONLY_MEMBERS = {
    "PathTracker": "path_of files",
    "ChangeHook": "around watches locked count_bytes temporary_beside",
    "BlockTransform": "block_size overhead header_size authenticated encode decode new_header encode_checksum"
    " decode_checksum stored_size plain_size",
    "PathStore": "get put delete list stop",
}
"""What a subclass uses or overrides. The other members of these classes implement `Translator`."""

OPAQUE_VALUES = dict.fromkeys(("WRITEV", "APPEND", "CREATE"), "Operation")
"""The constants whose source means nothing to a user, with the types that are shown instead."""

SHOWN_DECORATORS = {"classmethod", "staticmethod", "abstractmethod", "contextmanager", "asynccontextmanager"}


def full_name(heading: str) -> str:
    return heading if "." in heading else f"{UNEXPORTED[heading]}.{heading}"


@cache
def documented() -> list[str]:
    """Return the full names of the objects on the committed pages."""
    texts = (page.read_text("utf-8") for page in sorted(PAGES.glob("*.md")))
    return [full_name(heading) for text in texts for heading in ENTRY.findall(text)]


def code(text: str) -> str:
    return f"```python\n{text}\n```\n"


def paragraphs(doc: str) -> Iterator[str]:
    """Yield a docstring as Markdown, with its indented examples fenced."""
    example = r"(?m)(?<=\n\n)(?: {4}.*\n)(?:\n* {4}.*\n)*"
    if doc:
        yield re.sub(example, lambda found: f"```\n{textwrap.dedent(found[0])}```\n", doc + "\n")


def link(label: str, heading: str) -> str:
    return f"[`{label}`](#{heading.replace('.', '').lower()})"


def call(start: str, parameters: list[str]) -> str:
    line = f"{start}({', '.join(parameters)})"
    return line if len(line) <= WIDTH else f"{start}(\n{''.join(f'    {each},\n' for each in parameters)})"


def with_values(module: str, text: str) -> str:
    """Replace each default that names a number or a string with its value."""

    def value(name: re.Match[str]) -> str:
        constant = find(module, name[0])
        written = constant.text(constant.node.value) if constant else ""
        return written if re.fullmatch(r'\d[\d_.o <*]*|"[^"`]{0,40}"', written) else name[0]

    return re.sub(r"(?<== )_?[A-Z][A-Z_]+\b(?![.(])", value, text)


# --- legends ----------------------------------------------------------------------------------------------------------

USED_NAME = re.compile(r'"[^"]*"|(?:\b(?:def|class|type) |^)\w+|(?<![\w.@])([A-Za-z_][\w.]*+)(?![:=])')
"""The group is a name that a declaration uses. The other branches skip strings and the name that it declares."""


@cache
def headings() -> dict[ast.AST, str]:
    """Map the definition of each documented object to its name."""
    return {find(*path.rsplit(".", 1)).node: path.rpartition(".")[2] for path in documented()}


def undocumented(text: str, modules: Iterable[str]) -> Iterator[tuple[str, Definition]]:
    """Yield the names of volgraph in a declaration that no heading defines. `modules` are where it is written."""
    for dotted, module in product(filter(None, USED_NAME.findall(text)), modules):
        name, *attributes = dotted.split(".")
        found = find(module, name)
        if found and attributes and isinstance(found.node, ast.Module):
            name, found = f"{name}.{attributes[0]}", find(found.module, attributes[0])
        if found and headings().get(found.node) != name:
            yield name, found


def definition_of(name: str, found: Definition) -> str:
    """Return the declaration of an alias or a constant, or the name of a class or function."""
    if isinstance(found.node, ast.ClassDef):
        return f"class {name}"
    if isinstance(found.node, FUNCTIONS):
        return f"def {name}"
    targets = getattr(found.node, "targets", ())
    assert not any(isinstance(each, ast.Tuple) for each in targets), f"give {name} its own assignment"
    parameters = ", ".join(map(ast.unparse, getattr(found.node, "type_params", ())))
    return f"{name}{parameters and f'[{parameters}]'} = {ast.unparse(found.node.value).replace("'", '"')}"


def legend(text: str, *origins: Definition) -> Iterator[str]:
    """Yield a list that defines the undocumented names in `text`, and those that their definitions use in turn."""
    items: dict[str, str] = {}
    queue = list(undocumented(text, dict.fromkeys(each.module for each in origins)))
    for name, found in queue:
        if name not in items:
            declared = definition_of(name, found)
            summary = " ".join(found.doc.partition("\n\n")[0].split()).removesuffix(":")  # a list may follow it
            items[name] = f"- `{declared}`{summary and f': {summary}'}\n"
            queue += undocumented(declared, [found.module])
    if items:
        yield "Where:\n"
        yield "".join(items.values())


# --- functions --------------------------------------------------------------------------------------------------------


def signature(function: Definition) -> str:
    decorators = "".join(f"@{name}\n" for name in function.decorators() if name in SHOWN_DECORATORS)
    return decorators + with_values(function.module, function.header())


def blocking_form(member: Definition) -> tuple[str, Definition] | None:
    """Return the signature and the original of a method that is defined as in `stat = blocking(Volume.stat)`."""
    found = re.fullmatch(r"\w+ = \w+\(([A-Z]\w+)\.(\w+)\)", ast.unparse(member.node))
    if found is None:
        return None
    owner, name = found.groups()
    original = members(*lineage(find(member.module, owner)))[name]
    text = re.sub(r"\b(?:async ?|Async)(?=def|context|Iterator|Generator|ContextManager)", "", signature(original))
    return text, original._replace(doc=f"Like {link(f'{owner}.{name}', f'{owner}.{name}')}.")


# --- classes ----------------------------------------------------------------------------------------------------------


def field_arguments(member: Definition) -> dict[str, str]:
    """Return the keywords of an attribute's `field` or `option` call. A plain value counts as the `default`."""
    value = getattr(member.node, "value", None)
    maker = ast.unparse(value.func).rpartition(".")[2] if isinstance(value, ast.Call) else ""
    if maker not in ("field", "option"):
        is_descriptor = bool(maker) and isinstance(member.node, ast.Assign)
        is_default = value is not None and not is_descriptor and not ast.unparse(member.node).startswith("self.")
        return {"default": member.text(value)} if is_default else {}
    given = {each.arg: member.text(each.value) for each in value.keywords}
    if "*" in given.get("key", ""):  # a family of options
        given["default"] = "{}"
    elif "factory" in given or "Factory(" in given.get("default", ""):
        given["default"] = {"list": "[]", "dict": "{}"}.get(given.get("factory"), "...")
    return given | {"kw_only": "True"} if maker == "option" else given


def declaration(name: str, member: Definition) -> str:
    """Return `name: type = default` for an attribute or a property, as far as the source gives them."""
    annotation = getattr(member.node, "annotation", None) or getattr(member.node, "returns", None)
    kind = re.sub(r"^Converted\[(.*)\]$", r"\1", ast.unparse(annotation)) if annotation else ""
    default = field_arguments(member).get("default", "")
    default = "..." if "\n" in default else default
    return with_values(member.module, name + (kind and f": {kind}") + (default and f" = {default}"))


def is_record(cls: Definition) -> bool:
    makers = {name.rpartition(".")[2] for name in [*cls.decorators(), *map(ast.unparse, cls.node.bases)]}
    return bool(makers & {"define", "frozen", "NamedTuple"})


def init_fields(cls: Definition) -> dict[str, Definition]:
    """Return the fields that are parameters of a generated constructor."""
    return {
        name: member
        for name, member in members(*filter(is_record, lineage(cls))).items()
        if isinstance(member.node, ast.AnnAssign)
        and not ast.unparse(member.node.annotation).startswith("ClassVar")
        and field_arguments(member).get("init") != "False"
    }


def constructor(cls: Definition) -> str:
    """Return the class with its parameters or, if it has none of its own, with its bases."""
    generic = ", ".join(map(ast.unparse, cls.node.type_params))
    start = f"class {cls.node.name}{generic and f'[{generic}]'}"
    if (init := members(*lineage(cls)).get("__init__")) and not (is_record(cls) and "__init__" not in members(cls)):
        return re.sub(r"(?s)def __init__\((\n    )?self,?\s*(.*) -> None", rf"{start}(\1\2", signature(init))
    positional, keywords = [], []
    all_keywords = any("kw_only=True" in ast.unparse(each) for each in cls.node.decorator_list)
    for name, member in init_fields(cls).items():
        given = field_arguments(member)
        group = keywords if all_keywords or given.get("kw_only") == "True" else positional
        group.append(declaration(given.get("alias", name.lstrip("_")).strip('"'), member))
    parameters = [*positional, "*", *keywords] if keywords else positional
    if not parameters:
        return f"{start}({', '.join(map(ast.unparse, cls.node.bases))})".removesuffix("()")
    return call(start, parameters)


def public_bases(cls: Definition) -> list[str]:
    public = {*vars(builtins), *(name.rpartition(".")[2] for name in documented())}
    return [name for name in map(ast.unparse, cls.node.bases) if name in public]


def public_members(heading: str, cls: Definition) -> dict[str, Definition]:
    own, inherited = members(cls), members(*lineage(cls))
    if only := ONLY_MEMBERS.get(cls.node.name):
        return {each: own[each] for each in only.split()}
    if heading == "volgraph.Volume":  # its bases are not public
        own = inherited
    elif heading == "volgraph.Translator":  # the other members of `Fops` have their own page
        own |= {"relay": inherited["relay"]}
    elif heading == "volgraph.fsspec.VolumeFileSystem":  # the others behave as fsspec documents them
        own = {each: member for each, member in own.items() if member.doc}
    return {each: member for each, member in own.items() if not each.startswith("_")}


def attribute_item(name: str, member: Definition) -> str:
    decorators = member.decorators()
    label = " (abstract property)" if "abstractmethod" in decorators else " (property)" if decorators else ""
    description = textwrap.indent(member.doc, "    ").lstrip()
    ending = "\n\n" if "\n\n" in description else "\n"  # Python-Markdown would join the next item to a paragraph
    return f"- `{declaration(name, member)}`{label}{description and f': {description}'}{ending}"


def class_entry(heading: str, cls: Definition) -> Iterator[str]:
    owner = cls.node.name
    in_signature: dict[str, Definition] = {}
    declared: list[str] = []
    if heading in NOT_CONSTRUCTED:
        yield from paragraphs(cls.doc)
    else:
        in_signature = init_fields(cls)
        declared.append(constructor(cls))
        yield code(constructor(cls))
        yield from paragraphs(cls.doc)
        if init := members(cls).get("__init__"):
            yield from paragraphs(init.doc)
        if (init or in_signature) and (names := public_bases(cls)):
            yield f"**Inherits from** {', '.join(f'`{name}`' for name in names)}.\n"
    attributes, methods = [], {}
    for name, member in public_members(heading, cls).items():
        if isinstance(member.node, FUNCTIONS) and not {"property", "cached_property"} & {*member.decorators()}:
            methods[name] = signature(member), member
        elif form := blocking_form(member):
            methods[name] = form
        elif member.doc or name not in in_signature:
            attributes.append(attribute_item(name, member))
            declared.append(declaration(name, member).removeprefix(name))
    if attributes:
        yield "**Attributes**\n"
        yield "".join(attributes).rstrip() + "\n"
    yield from legend(" ".join(["", *declared]), *reversed(lineage(cls)))
    if len(methods) >= INDEXED_MIN:
        links = ", ".join(link(name, f"{owner}.{name}") for name in sorted(methods))
        yield textwrap.fill(f"**Methods:** {links}.", WIDTH, break_long_words=False) + "\n"
    for name, (text, method) in methods.items():
        yield f"#### `{owner}.{name}`\n"
        yield code(text)
        yield from paragraphs(method.doc)
        yield from legend(text, method)


def translator_entry(cls: Definition) -> Iterator[str]:
    """Describe a built-in translator, of which only the constructor is public."""
    page = "-".join(cls.module.split(".")[2:4]).replace("_", "-")
    yield code(constructor(cls))
    yield f"{cls.doc.partition('\n')[0]}\n[Options and details](../translators/{page}.md).\n"
    yield from legend(constructor(cls), *reversed(lineage(cls)))


# --- pages ------------------------------------------------------------------------------------------------------------


def entry(heading: str) -> Iterator[str]:
    module, _, name = full_name(heading).rpartition(".")
    found = find(module, name)
    assert found is not None, f"{module} has no {name}"
    yield f"### `{heading}`\n"
    if module == "volgraph.translators":
        yield from translator_entry(found)
    elif isinstance(found.node, ast.ClassDef):
        yield from class_entry(heading, found)
    else:
        text = ""
        if isinstance(found.node, FUNCTIONS):
            text = signature(found)
        elif name in OPAQUE_VALUES:
            text = f"{name}: {OPAQUE_VALUES[name]}"
        elif not isinstance(found.node, ast.Module):
            text = found.text(found.node).removesuffix(" = {}")  # a table that is filled on import
        if text:
            yield code(text)
        yield from paragraphs(found.doc)
        yield from legend(text, found)


def pages() -> dict[Path, str]:
    """Return the text that each page should have."""

    def rendered(text: str) -> str:
        return ENTRY.sub(lambda found: "\n".join(entry(found[1])) + "\n", text).rstrip() + "\n"

    return {page: rendered(page.read_text("utf-8")) for page in sorted(PAGES.glob("*.md"))}
