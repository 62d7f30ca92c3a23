"""Choose which cases of a parametrized test run in CI, in `make nightly` and in `make soak`.

Stacked `parametrize` decorators form a product, in which each combination belongs to the slowest tier of its values:

    @pytest.mark.parametrize("change", CHANGES)
    @pytest.mark.parametrize("replicas", [2, nightly(3), soak(4)])
"""

import pytest


def nightly(*values, id=None):
    """Return a parameter set that `make nightly` runs, and CI does not."""
    return pytest.param(*values, marks=pytest.mark.nightly, id=id)


def soak(*values, id=None):
    """Return a parameter set that only `make soak` runs."""
    return pytest.param(*values, marks=pytest.mark.soak, id=id)


def nightly_except(values, *, ci):
    """Return a parameter set for each of `values`. CI runs those in `ci`, and `make nightly` the others."""
    values = list(values)
    return soak_except(values, ci=ci, nightly=values)


def soak_except(values, *, ci, nightly=()):
    """Return a parameter set for each of `values`. Only `make soak` runs those that are not in `ci` or `nightly`."""
    values, ci, nightly = list(values), list(ci), list(nightly)
    unknown = [value for value in (*ci, *nightly) if value not in values]
    if unknown:
        raise ValueError(f"not among the cases: {unknown}")

    def marked(value):
        mark = pytest.mark.nightly if value in nightly else pytest.mark.soak
        return pytest.param(*(value if type(value) is tuple else [value]), marks=mark)

    return [value if value in ci else marked(value) for value in values]
