"""The fixture `spec`: a pair of local bricks, or the recommended mirror in a test that is marked `on_recommended`."""

import pytest

from tests.support.sharing.client_processes import write_mirror_spec, write_recommended_spec

WRITE_SPEC = {"pair": write_mirror_spec, "recommended": write_recommended_spec}

on_recommended = pytest.mark.parametrize("spec", ["recommended"], indirect=True)


@pytest.fixture
def spec(request, tmp_path):
    return WRITE_SPEC[getattr(request, "param", "pair")](tmp_path)
