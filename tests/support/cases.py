"""Choose which cases of a parametrized test run in CI."""

import pytest


def soak(*values, id=None):
    """Return a parameter set that only `make soak` runs.

    Stacked `parametrize` decorators form a product. CI runs the combinations that contain no `soak` value:

        @pytest.mark.parametrize("change", CHANGES)
        @pytest.mark.parametrize("replicas", [2, soak(3)])
    """
    return pytest.param(*values, marks=pytest.mark.soak, id=id)


def soak_except(values, *, ci):
    """Return a parameter set for each of `values`. CI runs those in `ci`; `make soak` runs all of them."""
    values, ci = list(values), list(ci)
    unknown = [value for value in ci if value not in values]
    if unknown:
        raise ValueError(f"not among the cases: {unknown}")
    return [value if value in ci else soak(*value) if type(value) is tuple else soak(value) for value in values]
