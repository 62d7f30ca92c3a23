"""The maps in the docstrings of the core's packages, and the table of xdata keys, are complete."""

import pkgutil
import re
from importlib import import_module

import pytest

from tests.support.paths import ROOT
from volgraph import graph
from volgraph.graph import xdata

SUBPACKAGES = [each.name for each in pkgutil.iter_modules(graph.__path__, "volgraph.graph.") if each.ispkg]
MAPPED = ["volgraph.graph", *SUBPACKAGES, "volgraph.vfs", "volgraph.reloading", "volgraph.translators.storage.strict"]


def first_column(table):
    return [name for row in re.findall(r"(?m)^ *(\S+(?:, \S+)*)  +\S", table) for name in row.split(", ")]


@pytest.mark.parametrize("name", MAPPED)
def test_package_map_lists_each_module_once(name):
    package = import_module(name)

    assert sorted(first_column(package.__doc__)) == sorted(each.name for each in pkgutil.iter_modules(package.__path__))


def test_xdata_table_lists_each_key():
    files = ROOT / "graph/xdata.py", *(ROOT / "translators").rglob("*.py")
    keys = {key.decode() for file in files for key in re.findall(rb'_KEY = b?"volgraph\.(.+?)"', file.read_bytes())}

    assert first_column(xdata.__doc__) == ["key", *sorted(keys)]
