"""The tables of contents of the home page and the README, derived from the site's menu in mkdocs.yml."""

import os
import re
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
README_LINKS = 4  # for each part

type MenuEntry = str | dict[str, Any]
"""The path of a page, or a title with a path or a list of entries."""


def first_page(entry: MenuEntry) -> Path:
    if isinstance(entry, str):
        return ROOT / entry.removeprefix("repository/") if entry.startswith("repository/") else DOCS / entry
    (content,) = entry.values()
    return first_page(content[0] if isinstance(content, list) else content)


def link(entry: MenuEntry, directory: Path) -> str:
    page = first_page(entry)
    title = re.findall(r"(?m)^# (.+)", page.read_text())[0] if isinstance(entry, str) else next(iter(entry))
    return f"[{title}]({os.path.relpath(page, directory)})"


def parts(directory: Path) -> dict[str, list[str]]:
    """Return the links of each part of the manual, relative to `directory`. A submenu gets one link."""
    _home, *menu = yaml.load((ROOT / "mkdocs.yml").read_text(), yaml.BaseLoader)["nav"]
    return {title: [link(entry, directory) for entry in entries] for part in menu for title, entries in part.items()}


def home_contents() -> str:
    return "".join("\n    - ".join([f"- **{title}**", *links]) + "\n" for title, links in parts(DOCS).items())


def readme_contents() -> str:
    rows = (f"| {title} | {', '.join(links[:README_LINKS])} |\n" for title, links in parts(ROOT).items())
    return "| part | pages |\n|---|---|\n" + "".join(rows)
