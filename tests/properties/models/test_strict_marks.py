"""A brick's marks cover every copy that a power loss can damage, and each wrong version of the rules fails to."""

import pytest

from tests.support.models.strict_marks import WRONG_VERSIONS, MarksModel
from tests.support.models.strict_object_search import exhaust, replay


def test_no_verified_copy_has_lost_a_change():
    result = exhaust(MarksModel())

    assert not result.violation, str(result)
    assert result.states > 200


def test_quiet_copy_is_verified_after_a_power_loss():
    model, [(_, state)] = MarksModel(), MarksModel().births()
    checkpoint = ["a checkpoint begins", "a checkpoint begins", "syncfs", "the checkpoint ends"]
    for label in ["create", *checkpoint, "kill, and the server starts", "power loss, and the server starts"]:
        [state] = {after for step, after in model.steps(state) if step == label}

    assert state.suspect
    assert not state.copy.unverified


@pytest.mark.parametrize("name", WRONG_VERSIONS)
def test_wrong_version_has_a_counterexample(name):
    result = exhaust(MarksModel(name))

    assert result.violation
    assert not replay(MarksModel(), result.schedule).violation
