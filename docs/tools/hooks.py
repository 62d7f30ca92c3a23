"""MkDocs hooks that make the built site self-contained.

Pages link to source files and examples by relative path. Each such file becomes a page below `repository/`: Markdown
and SVG as they are, and any other text file as a highlighted listing.

The site also gets its own copy of Mermaid, which the theme would otherwise load from a CDN.
"""

import os
import re
import sys
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
MIRROR = "repository"
IN_NAVIGATION = ("examples/README.md", "benchmarks/README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
VERBATIM = (".md", ".svg")
LANGUAGES = {".py": "python", ".yaml": "yaml", ".yml": "yaml", ".toml": "toml", ".sh": "sh", ".service": "ini"}

MERMAID_PACKAGE = Path(sys.prefix, "docs-js/node_modules/@mermaid-js/tiny")  # installed by `make docs`
MERMAID_SCRIPT = "assets/mermaid/mermaid.js"
MERMAID_FILES = {MERMAID_SCRIPT: "dist/mermaid.tiny.js", "assets/mermaid/LICENSE": "LICENSE"}

LINK = re.compile(r"^ *```.*?^ *```|\]\((?P<path>[^)\s#:]+)(?=[#)])", re.MULTILINE | re.DOTALL)
"""Matches the path of a relative link. It also matches fenced code, without a path, so that code is left alone."""

origins: dict[str, Path] = {}
"""The file in the repository for each page, by the page's path in the site."""


def site_path(file: Path) -> str:
    if file.is_relative_to(DOCS) and not file.is_relative_to(DOCS / "tools"):
        return file.relative_to(DOCS).as_posix()
    visible = "/".join(part.lstrip(".") for part in file.relative_to(ROOT).parts)  # MkDocs skips dot files
    return f"{MIRROR}/{visible}" + ("" if file.suffix in VERBATIM else ".md")


def target_of(link: re.Match[str], page: Path) -> Path | None:
    """Return the file of the repository that a link leads to. MkDocs reports the links that lead to none."""
    target = (page.parent / (link["path"] or "")).resolve()
    return target if target.is_file() and target.is_relative_to(ROOT) else None


def listing(file: Path) -> str:
    code = f"``````{LANGUAGES.get(file.suffix, 'text')}\n{file.read_text()}\n``````"
    return f"---\nsearch:\n  exclude: true\nhide: [toc]\n---\n# `{file.relative_to(ROOT)}`\n\n{code}\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    origins.clear()
    pending = [DOCS / file.src_uri for file in files.documentation_pages()] + [ROOT / name for name in IN_NAVIGATION]
    while pending:
        file = pending.pop()
        path, is_page = site_path(file), file.suffix == ".md"
        if path in origins:
            continue
        origins[path] = file
        if path.startswith(f"{MIRROR}/"):
            content = file.read_text() if file.suffix in VERBATIM else listing(file)
            files.append(File.generated(config, path, content=content))
        if is_page:
            pending += filter(None, (target_of(link, file) for link in LINK.finditer(file.read_text())))
    for path, source in MERMAID_FILES.items():
        files.append(File.generated(config, path, abs_src_path=str(MERMAID_PACKAGE / source)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    origin = origins[page.file.src_uri]

    def relocated(link: re.Match[str]) -> str:
        target = target_of(link, origin)
        if target is None:
            return link[0]
        return f"]({os.path.relpath(site_path(target), os.path.dirname(page.file.src_uri) or '.')}"

    markdown = re.sub(r"\A<!--.*-->\n", "", markdown)  # MkDocs takes the title only from a heading that comes first
    return LINK.sub(relocated, markdown) if origin.suffix == ".md" else markdown


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Load Mermaid before the theme's script looks for it. It is large, so only pages with a diagram do that."""
    if '<pre class="mermaid">' not in html:
        return html
    return f'{html}\n<script src="{get_relative_url(MERMAID_SCRIPT, page.url)}"></script>'
