"""Suggested commands for cmd and PowerShell."""

import pytest

from volgraph.graph import host
from volgraph.graph.status import Remedy, hint
from volgraph.graph.status.text import windows_quoted, windows_unescaped

WORDS = {
    r"C:\specs\a.vol:/é": r"C:\specs\a.vol:/é",
    "source=a": "source=a",
    "": '""',
    "a b&c|d;e,'f'^(g)>h": "\"a b&c|d;e,'f'^(g)>h\"",
    "@a": '"@a"',
    "%A%!": '"<U+0025>A<U+0025><U+0021>"',
    "$(a)`": '"<U+0024>(a)<U+0060>"',
    '"\u201d': '"<U+0022><U+201D>"',
    "a b\\": '"a b<U+005C>"',
    "\n\udcff\U0010ffff": '"<U+000A><U+DCFF><U+10FFFF>"',
    "<U+0025>": '"<U+003C>U+0025>"',
}


@pytest.mark.parametrize("name", WORDS, ids=range(len(WORDS)))
def test_quoted_name_has_no_active_character_and_is_read_back(name):
    assert windows_quoted(name) == WORDS[name]
    assert windows_unescaped(WORDS[name].strip('"')) == name


@pytest.mark.parametrize("word", ["100%", "<U+002E><U+002E><U+002F>a", "..<U+005C>a", "<U+0000>", "<U+FFFFFF>"])
def test_other_words_are_literal(word):
    assert windows_unescaped(word) == word


def test_hint_is_quoted_for_the_host_that_runs_it(monkeypatch):
    monkeypatch.setattr(host, "IS_WINDOWS", True)

    assert hint(Remedy("", ("mkdir", "a b"))).endswith('mkdir "a b"')
    assert hint(Remedy("", ("mkdir", "a b"), "nas")).endswith("mkdir 'a b'")
