"""The reference is complete, and its generated pages are those that the code produces."""

import ast
import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from docs.tools import api, generate
from tests.support.paths import ROOT
from volgraph import Translator, Volume, VolumeSync, link, parse, translators
from volgraph.cli import COMMANDS
from volgraph.cli.main import main
from volgraph.cli.pages import DETAILS, GENERATED, by_class, example_of, home_of, pages, write_page
from volgraph.graph import FOPS, Types, options_of, replies
from volgraph.sync.file import FileSync
from volgraph.testing.conformance import contracts
from volgraph.vfs.file import File

REFERENCE = ROOT / "docs/reference"
CLASSES = {cls: names for cls, names in by_class(Types()).items() if cls.__module__.startswith("volgraph.")}
PUBLIC_MODULES = [
    "volgraph",
    "volgraph.admin",
    "volgraph.fsspec",
    "volgraph.graph",
    "volgraph.graph.admin",
    "volgraph.graph.status",
    "volgraph.testing",
    "volgraph.testing.conformance",
    "volgraph.translators",
    "volgraph.translators.base",
    "volgraph.volspec",
]


def read(page: str) -> str:
    return (REFERENCE / page).read_text()


def section(page: str, heading: str) -> str:
    return re.search(rf"^#+ {heading}\n(.*?)(?=^#|\Z)", read(page), re.MULTILINE | re.DOTALL)[1]


def test_generated_reference_pages_are_up_to_date() -> None:
    texts = {str(path.relative_to(REFERENCE)): path.read_text() for path in REFERENCE.rglob("*.md")}
    committed = {name: text.partition(DETAILS)[0] for name, text in texts.items() if text.startswith(GENERATED)}

    assert committed == generate.pages(), "run: make reference"
    for page, text in generate.pages_with_tables().items():
        assert page.read_text() == text, "run: make reference"


def test_regenerating_a_page_keeps_its_handwritten_details(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"old\n{DETAILS}details\n")

    write_page(page, "new\n")

    assert page.read_text() == f"new\n{DETAILS}details\n"


# --- the Python API ---------------------------------------------------------------------------------------------------


def exported(module: ModuleType) -> dict[str, object]:
    """Return the objects in `__all__`, or else the public classes and functions that the module defines."""
    own = (name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__)
    names = getattr(module, "__all__", None) or [name for name in own if not name.startswith("_") and len(name) > 1]
    return {name: getattr(module, name) for name in names if not inspect.ismodule(getattr(module, name))}


def imported(path: str) -> object:
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


def documented() -> dict[str, list[object]]:
    """Return the objects on the API pages, by the names under which they appear."""
    found: dict[str, list[object]] = {}
    for path in api.documented():
        found.setdefault(path.rpartition(".")[2], []).append(imported(path))
    return found


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_every_exported_name_is_listed_and_has_a_docstring(module: str) -> None:
    listed, names = documented(), exported(import_module(module))
    definitions = {name: each for name, each in names.items() if inspect.isclass(each) or inspect.isfunction(each)}

    assert names
    assert [name for name, each in names.items() if each not in listed.get(name, [])] == []
    assert [name for name, each in definitions.items() if not each.__doc__] == []


def test_api_pages_are_up_to_date() -> None:
    assert [page.name for page, text in api.pages().items() if page.read_text("utf-8") != text] == [], (
        "run: make reference"
    )


def signatures() -> Iterator[tuple[str, object, str]]:
    """Yield the heading, the object and the printed signature of each function, method and constructor."""
    for page in api.PAGES.iterdir():
        for entry in api.ENTRY.finditer(page.read_text("utf-8")):
            owner = imported(api.full_name(entry[1]))
            for level, heading, text in re.findall(r"(?ms)^(#+) `(\S+)`\n\n```python\n(.*?)\n```", entry[0]):
                if re.search(r"(?m)^(class|def|async def) ", text):
                    yield heading, owner if level == "###" else getattr(owner, heading.partition(".")[2]), text


def test_printed_signatures_match_the_running_code() -> None:
    """The pages are derived from source text, which could misrepresent attrs classes and decorated functions."""
    compared = 0
    for heading, actual, text in signatures():
        if text.startswith("class ") and ": " not in text:
            continue  # it shows bases instead of parameters
        (function,) = ast.parse(re.sub(r"^class", "def", text) + ": ...").body
        given = function.args
        positional = [each.arg for each in (*given.posonlyargs, *given.args) if each.arg != "cls" or "@" not in text]
        required = {*positional[: len(positional) - len(given.defaults)]}
        required |= {each.arg for each, default in zip(given.kwonlyargs, given.kw_defaults, strict=True) if not default}
        has_init = inspect.isclass(actual) and inspect.isfunction(actual.__init__)
        callee = partial(actual.__init__, None) if has_init else actual  # a metaclass would hide the parameters
        parameters = inspect.signature(callee, annotation_format=Format.STRING).parameters.values()
        named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]

        assert positional == [each.name for each in named if each.kind is not each.KEYWORD_ONLY], heading
        assert {each.arg for each in given.kwonlyargs} == {each.name for each in named} - {*positional}, heading
        assert required == {each.name for each in named if each.default is each.empty}, heading
        compared += 1

    assert compared > 500


FOREIGN_MODULES = "abc builtins collections collections.abc contextlib enum hypothesis.strategies pathlib types typing"


def test_every_name_in_a_signature_has_a_heading_or_is_in_a_legend() -> None:
    """This reads only the pages, so it also notices a name that the generator cannot resolve."""
    foreign = {name for module in FOREIGN_MODULES.split() for name in dir(import_module(module))}
    known, undefined, in_legends = {*foreign, *documented(), "Template"}, set(), set()
    for page in api.PAGES.iterdir():
        for part in re.split(r"(?m)^#+ ", page.read_text("utf-8")):
            body, _, legend = part.partition("\nWhere:\n")
            declarations = re.findall(r"(?ms)^```python\n(.*?)\n```", body)
            declarations += re.findall(r"(?m)^- `\w+(: [^`]*)`", body)
            declarations += re.findall(r"(?m)^- `\S+ (= [^`]*)`", legend)
            used = set(re.findall(r"(?<![\w.])_?[A-Z]\w+", re.sub(r'"[^"]*"', "", " ".join(declarations))))
            # A class or a function needs a description, and anything else a value.
            defined = set(re.findall(r"(?m)^- `(?:(?:class|def) (?=\S+`: )|(?=\S+ = ))(\w+)", legend))
            undefined |= {(part.partition("\n")[0], name) for name in used - known - defined}
            in_legends |= defined

    assert undefined == set()
    assert {"AsyncSource", "HealSteps", "Readable"} <= in_legends


@pytest.mark.parametrize("cls", [Volume, VolumeSync, File, FileSync], ids=lambda cls: cls.__name__)
def test_every_method_of_volumes_and_files_is_listed(cls: type) -> None:
    ours = {name for base in cls.__mro__ if base.__module__.startswith("volgraph.") for name in vars(base)}
    methods = {name for name in ours if not name.startswith("_") and inspect.isfunction(getattr(cls, name))}

    assert methods == set(re.findall(rf"(?m)^#### `{cls.__name__}\.(\w+)`\n\n```python", read("api/volumes.md")))


def test_reply_of_every_fop_is_listed_with_its_fields() -> None:
    for name in FOPS:
        reply = re.search(r"-> (\w+)", section("fops.md", name))[1]
        listed = re.findall(r"^\| `(\w+)`", section("fields.md", reply), re.MULTILINE)

        assert set(inspect.signature(getattr(replies, reply)).parameters) <= set(listed)


# --- fops, commands and contracts -------------------------------------------------------------------------------------


def test_every_fop_is_listed_with_the_errnos_of_its_docstring() -> None:
    for name in FOPS:
        errnos = re.findall(r"\bE[A-Z]{2,}\b", getattr(Translator, name).__doc__)
        errors = section("fops.md", name).partition("**Errors:**")[2]

        assert errors.strip(), name
        assert re.findall(r"`(E[A-Z]+)`", errors) == errnos, name


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_is_listed_with_its_options_and_exit_status(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([command, "--help"]) == 0
    flags = set(re.findall(r"^  (--?[a-zA-Z][\w-]*)", capsys.readouterr().out, re.MULTILINE)) - {"-h"}
    text = read(f"commands/{command}.md")

    assert flags <= set(re.findall(r"`(--?[a-zA-Z][\w-]*)", text))
    assert "**Exit status:**" in text


def test_every_contract_is_listed() -> None:
    assert re.findall(r"^- `(\w+)`", read("contracts.md"), re.MULTILINE) == [each.title for each in contracts()]


# --- translators ------------------------------------------------------------------------------------------------------


def test_translator_index_lists_every_page_type_and_class() -> None:
    index = read("translators/README.md")
    names = [*translators.__all__, *(name for names in CLASSES.values() for name in names)]

    assert set(re.findall(r"\]\((\S+\.md)\)", index)) == pages().keys() - {"README.md"}
    assert [name for name in names if f"`{name}`" not in index] == []


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_reference_and_explain_list_python_keyword_of_each_option(
    cls: type[Translator], capsys: pytest.CaptureFixture[str]
) -> None:
    page = read(f"translators/{home_of(cls).replace('/', '-')}.md")
    assert main(["explain", CLASSES[cls][0]]) == 0
    rows = capsys.readouterr().out.partition("\nOPTION ")[2].splitlines()[1:]
    explained = dict(row.split()[:2] for row in rows)
    keywords = [name for name, each in inspect.signature(cls).parameters.items() if each.kind is each.KEYWORD_ONLY]

    assert list(explained) == [option.key for option in options_of(cls)]
    assert list(explained.values()) == [name for name in keywords if name != "store"]  # an object, so not in a spec
    assert dict(re.findall(r"^\| `(\S+)`<br>`(\w+)=`", page, re.MULTILINE)) == explained


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_translator_docstring_example_parses_and_links(cls: type[Translator]) -> None:
    example = example_of(cls)
    given = set(" ".join(re.findall(r"(?:subvolumes|option namespace) (.+)", example)).split())
    below = given - set(re.findall(r"volume (\S+)\n", example))
    bricks = "".join(f"volume {name}\n  type storage/memory\nend-volume\n" for name in sorted(below))
    top = link(parse(bricks + example)).top

    assert type(top) is cls


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_every_option_has_help_text(cls: type[Translator]) -> None:
    assert [option.key for option in options_of(cls) if not option.help] == []


def test_explain_prints_the_page_of_one_type(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explain", "--format", "markdown", "storage/memory"]) == 0
    assert capsys.readouterr().out in pages()["storage-memory.md"]
    assert main(["explain", "--format", "markdown"]) == 2
