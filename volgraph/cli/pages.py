"""Descriptions of translator types, for `volgraph explain` and the Markdown reference pages.

To regenerate the pages of all built-in types:

    python -m volgraph.cli.pages docs/translators
"""

from __future__ import annotations

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import attrs

from volgraph.graph import FOPS, Option, Translator, Types, options_of

# --- descriptions -----------------------------------------------------------------------------------------------------


def summary_of(cls: type[Translator]) -> str:
    return (inspect.getdoc(cls) or "").partition("\n")[0]


def children_of(cls: type[Translator]) -> str:
    low, high = cls.children_allowed
    if high == 0:
        return "none"
    if low == high:
        return str(low)
    return f"{low} or more" if high is None else f"{low} to {high}"


def listed(capabilities: frozenset[Any]) -> str:
    return ", ".join(sorted(each.value for each in capabilities))


MISSING_MAX = 3
"""If a type handles all but this many fops, the exceptions are listed instead."""


def fops_of(cls: type[Translator]) -> str:
    own = [name for name in FOPS if getattr(cls, name) is not getattr(Translator, name)]
    missing = [name for name in FOPS if name not in own]
    if cls.relay is not Translator.relay or not missing:
        return "every fop"
    if len(missing) <= MISSING_MAX:
        return f"every fop but {', '.join(missing)}"
    if own:
        return ", ".join(own)
    return "no fop: all go to its child" if cls.children_allowed[1] == 1 else "no fop"


def default_of(option: Option) -> str:
    """Format an option's default as a spec would write it."""
    value = option.default
    if option.required:
        return "required"
    if isinstance(value, attrs.Factory):  # type: ignore[arg-type]
        return ""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, tuple):
        return ",".join(str(each) for each in value)
    return "" if value is None or value == {} else str(value)


# --- the page of one type ---------------------------------------------------------------------------------------------

EXAMPLE = re.compile(r"(?:^[ ]*volume \S+\n(?:.*\n)*?[ ]*end-volume[ ]*\n?)+", re.MULTILINE)
INDEX = "README.md"
MADE = "<!-- Made by `python -m volgraph.cli.pages docs/translators` from the code: change it there. -->\n"


def example_of(cls: type[Translator]) -> str:
    """Return the example volume in a class's docstring, or ""."""
    found = EXAMPLE.search((inspect.getdoc(cls) or "") + "\n")
    return textwrap.dedent(found[0]).strip() + "\n" if found else ""


def page(title: str, names: list[str], cls: type[Translator]) -> str:
    """Return the page for one class. `names` are its type names."""
    doc = (inspect.getdoc(cls) or "No description.") + "\n"
    found = EXAMPLE.search(doc)
    before, after = (doc[: found.start()], doc[found.end() :]) if found else (doc, "")
    parts = [f"# {title}\n", before.strip() + "\n"]
    if found:
        parts.append(f"```\n{example_of(cls)}```\n")
    if after.strip():
        parts.append(after.strip() + "\n")
    parts.append("".join(_facts([] if names == [title] else names, cls)))
    parts.append("## Options\n")
    parts.append(_options(cls))
    if "*" in cls.ignored_options:
        parts.append("Any option of GlusterFS is accepted, without effect.\n")
    elif cls.ignored_options:
        known = ", ".join(f"`{key}`" for key in sorted(cls.ignored_options))
        parts.append(f"Known to GlusterFS, and accepted without effect: {known}.\n")
    return "\n".join(parts)


def _facts(names: list[str], cls: type[Translator]) -> Iterator[str]:
    yield "| | |\n|---|---|\n"
    python = cls.__name__ if cls.__module__.startswith("volgraph.") else f"{cls.__module__}.{cls.__name__}"
    for title, text in (
        ("types", ", ".join(f"`{name}`" for name in names)),
        ("in Python", f"`volgraph.translators.{python}`" if python == cls.__name__ else f"`{python}`"),
        ("subvolumes", children_of(cls)),
        ("can", listed(cls.leaf_capabilities)),
        ("needs of them", listed(cls.needs)),
        ("cannot pass on", listed(cls.loses)),
        ("handles", fops_of(cls)),
    ):
        if text:
            yield f"| {title} | {text} |\n"


def _options(cls: type[Translator]) -> str:
    declared = options_of(cls)
    if not declared:
        return "None.\n"
    rows = "".join(_row(option) for option in declared)
    return f"| option | type | default | meaning |\n|---|---|---|---|\n{rows}"


def _row(option: Option) -> str:
    also = f"; also `{'`, `'.join(option.aliases)}`" if option.aliases else ""
    default = default_of(option)
    shown = default if default in ("", "required") else f"`{default}`"
    meaning = option.help + also
    return f"| `{option.key}` | {_cell(option.type.name)} | {shown} | {_cell(meaning)} |\n"


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("*", "\\*")


# --- all built-in types ----------------------------------------------------------------------------------------------


def by_class(types: Mapping[str, type[Translator]]) -> dict[type[Translator], list[str]]:
    found: dict[type[Translator], list[str]] = {}
    for name in types:
        found.setdefault(types[name], []).append(name)
    return found


def home_of(cls: type[Translator]) -> str:
    """Return the type name of a built-in class, such as `cluster/afr`, derived from its module path."""
    return "/".join(cls.__module__.replace("_", "-").split(".")[2:4])


def pages() -> dict[str, str]:
    """Return the pages of all built-in types, and their index, by file name."""
    classes = {cls: names for cls, names in by_class(Types()).items() if cls.__module__.startswith("volgraph.")}
    made = {_file(cls): MADE + page(home_of(cls), names, cls) for cls, names in classes.items()}
    return {**made, INDEX: MADE + index(classes)}


def index(classes: Mapping[type[Translator], list[str]]) -> str:
    rows = []
    for cls in sorted(classes, key=home_of):
        names = ", ".join(f"`{name}`" for name in classes[cls])
        rows.append(f"| [{home_of(cls)}]({_file(cls)}) | {names} | {summary_of(cls)} |\n")
    return f"# Translators\n\n| page | types | what it does |\n|---|---|---|\n{''.join(rows)}"


def _file(cls: type[Translator]) -> str:
    return f"{home_of(cls).replace('/', '-')}.md"


def main(folder: str) -> None:
    for name, text in pages().items():
        (Path(folder) / name).write_text(text)


if __name__ == "__main__":
    main(*sys.argv[1:])
