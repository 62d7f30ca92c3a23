"""The built manual works without a network. `make test-site` builds it and runs these tests."""

import os
import re
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from tests.support.daemon.browser import CHROMIUM, browser
from tests.support.paths import ROOT

pytestmark = pytest.mark.skipif("VOLGRAPH_SITE" not in os.environ, reason="needs the built manual: make test-site")

DOCS = ROOT / "docs"
SITE = ROOT / os.environ.get("VOLGRAPH_SITE", "")
FENCE = "```mermaid\n"
DIAGRAM_PAGES = sorted(str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md") if FENCE in page.read_text())
EXTERNAL = re.compile(r"""(?:<link\b[^>]*\bhref=|<\w[^>]*\bsrc=|url\(|@import )["']?((?:https?:)?//[^"')\s]+)""")


@pytest.fixture(scope="module")
def site_url():
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=SITE)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_pages_and_stylesheets_embed_no_external_resources():
    files = [*SITE.rglob("*.html"), *SITE.rglob("*.css")]

    assert SITE / "index.html" in files
    assert {file: urls for file in files if (urls := EXTERNAL.findall(file.read_text()))} == {}


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium: apt install chromium")
@pytest.mark.parametrize("page", DIAGRAM_PAGES)
def test_browser_renders_every_diagram_without_external_requests(page, site_url, tmp_path):
    diagrams = (DOCS / page).read_text().count(FENCE)

    with browser(tmp_path) as tab:
        tab.open(site_url + page.replace(".md", ".html"))
        # The theme replaces a diagram's <pre> with a <div> only if Mermaid has rendered it.
        tab.wait_for(f"document.querySelectorAll('div.mermaid').length === {diagrams}")
        requested = tab.evaluate("performance.getEntriesByType('resource').map(entry => entry.name)")

    assert f"{site_url}assets/mermaid/mermaid.js" in requested
    assert [url for url in requested if not url.startswith(site_url)] == []
