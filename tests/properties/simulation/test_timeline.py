"""The picture of a failed scene."""

import base64
import pickle
import sys
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from tests.support.rules import blame_mirror
from volgraph.testing import CheckFailed, check_consistency

STALE_READ = "0 one put x; 1 one loses b; 1 c full; 2 one put x; 3 a dies; 4 one finds b; 9 two get x"


class AnyDisk:
    """Acknowledges a put whichever disks take it."""

    encode = decode = staticmethod(bytes)

    def __init__(self, volumes):
        self.volumes = volumes

    async def put(self, key, value):
        for volume in self.volumes:
            try:
                await volume.write_bytes("new", self.encode(value))
                await volume.rename("new", key)
            except OSError:
                continue

    async def get(self, key):
        return self.decode(await self.volumes[1].read_bytes(key))


class Encoding(AnyDisk):
    encode, decode = staticmethod(base64.b64encode), staticmethod(base64.b64decode)


def failure_of(store):
    with pytest.raises(CheckFailed) as caught:
        check_consistency(store=store, copies=3, replay=STALE_READ)
    return caught.value


@pytest.mark.parametrize("store", [AnyDisk, Encoding])
def test_picture_shows_reached_disks_faults_and_violation(store):
    failure = failure_of(store)
    image = ElementTree.fromstring(failure.svg())

    dots = [dot.get("fill") != "#fff" for dot in image.findall("{*}circle")]
    assert dots[:6] == [True, True, True, True, False, False]
    classes = [shape.get("class") for shape in image]
    assert all(classes.count(kind) > 1 for kind in ("partition", "down", "faulty"))  # one is in the legend
    assert classes.count("violation") == 2
    assert [str(done) for done in failure.timeline.evidence] == ["put x2: ok", "get x: x1"]


def test_later_heal_does_not_count_as_reaching_a_disk():
    scene = "0 one put x; 1 b fails writev; 2 one put x; 3 b well; 60 one get x"
    played = check_consistency(lambda disks: blame_mirror("m", disks), copies=3, replay=scene).story.played
    assert played.disks["b"] == "x=x2"
    assert played.reached(played.done[1]) == {"a", "c"}


def test_picture_escapes_the_text_of_errors():
    class Raising(AnyDisk):
        async def get(self, key):
            raise OSError("<script>\x00&")

    assert "<script> &" in "".join(ElementTree.fromstring(failure_of(Raising).svg()).itertext())


def test_notebook_gets_the_picture_of_a_caught_or_uncaught_failure(monkeypatch):
    failure, shown = failure_of(AnyDisk), []
    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=lambda data, raw: shown.append(data)))
    for _ in range(2):
        assert failure.replay in failure._render_traceback_()[-1]
    assert shown == [{"image/svg+xml": failure._repr_svg_()}]
    assert pickle.loads(pickle.dumps(failure)).report == failure.report


def test_failure_without_timeline_has_no_picture():
    failure = CheckFailed("report", "replay")
    assert failure._repr_svg_() is None
    with pytest.raises(ValueError, match="no timeline"):
        failure.svg()
