"""The fixture `spec`: a plain pair of local bricks, unless the test is marked `on_recommended` or `on_blame_pair`."""

import pytest

from tests.support.sharing.client_processes import write_blame_spec, write_mirror_spec, write_recommended_spec

WRITE_SPEC = {"pair": write_mirror_spec, "blame": write_blame_spec, "recommended": write_recommended_spec}

on_recommended = pytest.mark.parametrize("spec", ["recommended"], indirect=True)
on_blame_pair = pytest.mark.parametrize("spec", ["blame"], indirect=True)


@pytest.fixture
def spec(request, tmp_path):
    return WRITE_SPEC[getattr(request, "param", "pair")](tmp_path)
