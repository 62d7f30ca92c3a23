"""Options as Python keywords: their errors, relative paths and annotations."""

import ast
import inspect
from pathlib import Path
from typing import Any

import pytest

import volgraph
from volgraph.graph import options_of
from volgraph.restart import rebuilt
from volgraph.translators import Afr, Client, Posix, Server


@pytest.mark.parametrize(
    ("cls", "keyword", "value", "error"),
    [
        (Afr, "laggard_timeout", "soon", ValueError),
        (Afr, "post_op_delay", -1, ValueError),
        (Afr, "quorum_count", [2], TypeError),
        (Server, "auth", "*", ValueError),
        *((Posix, "directory", value, ValueError) for value in ("", "link/../a", b"a", 3)),
    ],
)
def test_invalid_value_error_names_the_keyword(cls, keyword, value, error):
    with pytest.raises(error, match=f"'{keyword}' of {cls.__name__}"):
        cls("node", **{keyword: value})


@pytest.mark.parametrize("directory", ["a", "./a/", "../here/a", Path("a")])
def test_relative_directory_is_resolved_on_construction(directory, tmp_path, monkeypatch):
    (tmp_path / "here/a").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "here")
    brick = Posix("a", directory=directory)
    monkeypatch.chdir(tmp_path)

    assert brick.directory == rebuilt(brick).directory == str(tmp_path / "here/a")
    with volgraph.open_sync(brick) as volume:
        volume.write_text("/file", "text")
    assert (tmp_path / "here/a/file").read_text() == "text"


@pytest.mark.parametrize("cls", [Afr, Posix, Client])
def test_signature_for_editors_matches_the_options(cls):
    module = inspect.getmodule(cls.features)  # `Client.__module__` names the package
    (body,) = [each for each in ast.parse(inspect.getsource(module)).body if getattr(each, "name", "") == cls.__name__]
    (stub,) = [each for each in ast.walk(body) if getattr(each, "name", "") == "__init__"]
    scope = dict(vars(module))
    exec(ast.unparse(stub), scope)
    static, real = inspect.signature(scope["__init__"]).parameters, inspect.signature(cls.__init__).parameters

    assert [(each.name, each.kind) for each in static.values()] == [(each.name, each.kind) for each in real.values()]
    for option in options_of(cls):
        shown, actual = static[option.field], real[option.field]
        assert actual.annotation is not Any
        assert shown.annotation in (actual.annotation, actual.annotation | str)
        assert shown.default == actual.default or option.type.read(shown.default) == actual.default
