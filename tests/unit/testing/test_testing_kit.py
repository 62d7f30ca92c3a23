"""The exports of `volgraph.testing`, with and without Hypothesis."""

import subprocess
import sys

import pytest

from volgraph import testing


def test_every_exported_name_resolves() -> None:
    for name in testing.__all__:
        assert getattr(testing, name) is not None, name


def test_unknown_name_raises_attribute_error() -> None:
    assert not hasattr(testing, "nonsense")


@pytest.mark.slow
def test_hypothesis_is_only_loaded_for_strategies() -> None:
    script = "import sys; from volgraph import testing; testing.simulate; assert 'hypothesis' not in sys.modules"

    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.slow
def test_missing_hypothesis_error_has_install_hint() -> None:
    script = (
        "import sys; sys.modules['hypothesis'] = None\n"
        "from volgraph import testing\n"
        "for name in ('trees', 'check_against_directory'):\n"
        "    try: getattr(testing, name)\n"
        "    except ModuleNotFoundError as error: print(error)\n"
    )

    printed = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout

    assert printed.count("-m pip install hypothesis") == 2


@pytest.mark.slow
def test_help_works_without_hypothesis() -> None:
    script = "import sys; sys.modules['hypothesis'] = None; from volgraph import testing; help(testing)"

    printed = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout

    assert "class ConformanceStats" in printed
