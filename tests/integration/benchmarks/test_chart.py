"""`python -m benchmarks.chart` draws what was measured, or nothing."""

import json
from xml.etree import ElementTree

import pytest

from benchmarks import chart
from benchmarks.__main__ import TABLES

ROWS = [row for bars in chart.HEADLINES.values() for row in bars.values()]
LATER = {ROWS[0]: 0.5, ROWS[1]: None}


def draw(directory, *first_ratios):
    ratios = dict(zip(ROWS, first_ratios, strict=False))
    tables = [{"name": row[0], "rows": [{"name": row[1], "paired_ratio": ratios.get(row, 1)}]} for row in ROWS]
    (directory / "bench.json").write_text(json.dumps(tables))
    chart.main([str(directory / "bench.json"), str(directory / "chart.svg")])
    return ElementTree.parse(directory / "chart.svg").getroot()


def test_bars_are_logarithmic_and_labelled_with_their_ratios(tmp_path):
    svg = draw(tmp_path, 0.25, 2, 4)
    lengths = [int(each.get("d").partition("H")[2]) - chart.PARITY for each in svg if each.get("stroke-width")]

    assert lengths[:4] == pytest.approx([-chart.REACH, chart.REACH / 2, chart.REACH, 0], abs=1)
    assert {"0.25", "2.0", "4.0"} <= {each.text for each in svg}


def test_unmeasured_headline_is_named_and_no_chart_is_written(tmp_path, capsys):
    with pytest.raises(SystemExit, match="1"):
        draw(tmp_path, None)

    assert f"not measured: {': '.join(ROWS[0])}\n" in capsys.readouterr().err
    assert not (tmp_path / "chart.svg").exists()


def test_last_measurement_of_each_row_is_drawn_from_several_files(tmp_path):
    draw(tmp_path, 0.25, 2)
    later = [{"name": name, "rows": [{"name": row, "paired_ratio": ratio}]} for (name, row), ratio in LATER.items()]
    (tmp_path / "later.json").write_text(json.dumps(later))
    chart.main([str(tmp_path / name) for name in ("bench.json", "later.json", "chart.svg")])

    labels = {each.text for each in ElementTree.parse(tmp_path / "chart.svg").getroot()}
    assert labels & {"0.25", "0.50", "2.0"} == {"0.50", "2.0"}


def test_measurements_are_not_overwritten_if_the_chart_is_left_out(tmp_path):
    draw(tmp_path)
    measurements = (path := tmp_path / "bench.json").read_text()
    with pytest.raises(SystemExit, match="2"):
        chart.main([str(path), str(path)])

    assert path.read_text() == measurements


def test_every_headline_names_an_existing_table():
    """`quick_run` checks the rows whenever a test runs their table."""
    assert {table for table, _ in ROWS} <= set(TABLES)
