"""examples/huggingface_dataset.py returns the current rows of the volume that it is given."""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

import volgraph
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Posix

PROGRAM = """
import sys
sys.addaudithook(lambda event, args: event == "socket.getaddrinfo" and sys.exit(f"used the network: {args}"))

import pandas
from huggingface_dataset import load

for spec, degrees in [("one.vol", 3), ("one.vol", 14), ("two.vol", 21)]:
    pandas.DataFrame({"degrees": [degrees]}).to_parquet(f"volgraph://{spec}:/tables/weather.parquet")
    for streaming in (True, False):
        print(*(row["degrees"] for row in load(spec, "/tables/*.parquet", streaming=streaming)))
"""


@pytest.mark.nightly
@pytest.mark.skipif(not find_spec("datasets"), reason="NOT RUN: datasets")
def test_dataset_has_current_rows_of_its_own_volume(tmp_path, monkeypatch):
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        volgraph.to_spec(Posix(name, directory=tmp_path / name)).save(tmp_path / f"{name}.vol")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "examples"), prepend=os.pathsep)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_UPDATE_DOWNLOAD_COUNTS", "0")  # HF_HUB_OFFLINE would refuse a volume's URL too

    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, text=True, timeout=HANG_SECONDS)

    assert output.split() == ["3", "3", "14", "14", "21", "21"]
