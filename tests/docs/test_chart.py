"""The chart of the comparison with etcd shows the figures of its table."""

from __future__ import annotations

from benchmarks.versus_etcd.chart import PAGE, PICTURE, advantages, draw


def test_a_higher_rate_and_a_lower_cost_are_advantages():
    page = "\n## Small states\n| | tauraft | etcd |\n|---|---|---|\n| puts per second | 1,000 | 500 |\n| memory, MB | 60 | 30 |\n"
    assert advantages(page + "\n## Others\n| reads per second | 1 | 1 |\n") == {"puts per second": 2, "memory": 0.5}


def test_the_chart_is_drawn_from_the_current_table():
    expected = draw(advantages(PAGE.read_text("utf-8")))
    assert PICTURE.read_text("utf-8") == expected, "run python -m benchmarks.versus_etcd.chart"
