"""Each numbered rule of the design pages names the functions that implement it, whose docstrings cite its number."""

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/design/strict-writes.md").read_text()
SOURCE = ROOT / "translators"
AFR = SOURCE / "cluster/afr"
STRICT = AFR / "strict"
NUMBERS = r"\d+(?:(?:, | and | to )\d+)*"


def numbers_in(text):
    return [int(each) for each in re.findall(r"\d+", text)]


def named_by_rule():
    """Return the functions that each rule lists after `Code:`. A rule ends at the next line without an indent."""
    rules = re.findall(r"^(\d+)\. (\*\*.*\n(?:(?: +.*)?\n)*)", PAGE.partition("## Rules for")[2], re.MULTILINE)
    return {int(number): set(re.findall(r"`(.+?)`", text.partition("Code:")[2])) for number, text in rules}


def functions_in(node, prefix):
    for each in node.body:
        if isinstance(each, ast.ClassDef):
            yield from functions_in(each, f"{prefix}.{each.name}")
        elif isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef):
            yield f"{prefix}.{each.name}", ast.get_docstring(each) or ""


def citing_by_rule():
    found = defaultdict(set)
    for path in SOURCE.rglob("*.py"):
        if '"""Rule' in (text := path.read_text()):
            top = next(each for each in (STRICT, AFR, SOURCE) if path.is_relative_to(each))
            module = ".".join(path.relative_to(top).with_suffix("").parts)
            for name, docstring in functions_in(ast.parse(text), module):
                if cited := re.match(rf"Rules? ({NUMBERS}):", docstring):
                    for number in numbers_in(cited[1]):
                        found[number].add(name)
    return found


def test_rules_are_numbered_without_a_gap_and_each_names_a_function():
    named = named_by_rule()
    assert list(named) == list(range(1, len(named) + 1))
    assert [number for number, functions in named.items() if not functions] == []


def test_rule_names_exactly_the_functions_that_cite_it():
    assert named_by_rule() == citing_by_rule()


def test_code_mentions_only_rules_that_exist():
    text = "".join(path.read_text() for path in STRICT.glob("*.py"))
    mentioned = {number for each in re.findall(rf"\b[Rr]ules? ({NUMBERS})", text) for number in numbers_in(each)}
    assert mentioned <= named_by_rule().keys()


# --- the rules for modes and for pairs --------------------------------------------------------------------------------

PAGES = {"M": "modes.md", "P": "pairs.md"}
each_series = pytest.mark.parametrize("letter", PAGES)


def named_by_lettered_rule(letter):
    page = (ROOT / "docs/design" / PAGES[letter]).read_text()
    page = page.replace("`Tiebreaker.", "`strict.tiebreaker.TicketTiebreaker.")
    rules = re.findall(rf"^- \*\*{letter}(\d+)\. (.*\n(?:(?: +.*)?\n)*)", page, re.MULTILINE)
    return {int(number): set(re.findall(r"`(.+?)`", text.partition("Code:")[2])) for number, text in rules}


@cache
def docstrings_of_afr():
    docstrings = {}
    for path in AFR.rglob("*.py"):
        module = ".".join(path.relative_to(AFR).with_suffix("").parts)
        docstrings.update(functions_in(ast.parse(path.read_text()), module))
    return docstrings


def lettered_citations(letter):
    """Return each rule's number with each function whose docstring begins with it, or with one of its clauses."""
    rule = rf"{letter}\d+[a-z]?"
    return {
        (number, name)
        for name, docstring in docstrings_of_afr().items()
        if (cited := re.match(rf"Rules? ({rule}(?: and {rule})*)\b", docstring))
        for number in numbers_in(cited[1])
    }


@each_series
def test_lettered_rules_are_numbered_without_a_gap_and_code_mentions_no_other(letter):
    numbers = list(named_by_lettered_rule(letter))
    text = "".join(path.read_text() for top in (SOURCE, ROOT / "volgraph/cli") for path in top.rglob("*.py"))

    assert numbers == list(range(1, len(numbers) + 1))
    assert set(map(int, re.findall(rf"(?:\b[Rr]ules?| and) {letter}(\d+)[a-z]?\b", text))) <= set(numbers)


@each_series
def test_lettered_rule_names_existing_functions_and_all_that_cite_it(letter):
    named = {(number, name) for number, names in named_by_lettered_rule(letter).items() for name in names}

    assert {name for _, name in named} - docstrings_of_afr().keys() == set()
    assert lettered_citations(letter) - named == set()


def test_every_rule_for_pairs_is_cited_by_a_function():
    assert {number for number, _ in lettered_citations("P")} == named_by_lettered_rule("P").keys()
