import pytest

import manual
import report
from clusters import BenchError
from workloads import ROWS


def results(samples):
    return report.Results("2 cores", 3, 3, 75, {"etcd": "3.6.0"}, samples)


def test_lead_uses_the_best_replicated_peer_of_each_run():
    samples = {
        "Lockkeeper": [600, 600, 1200],
        "etcd": [100, 300, 100],
        "ZooKeeper": [200, 100, 150],
        "Redis": [9000, 9000, 9000],
    }
    assert "**3.0 (2.0\N{EN DASH}8.0)**" in report.markdown(results({"pairs-1-1": samples}))


def test_higher_latency_has_a_lead_below_one():
    samples = {"Lockkeeper": [400], "etcd": [1200], "ZooKeeper": [200]}
    assert "| n/a | n/a | **0.5 (" in report.markdown(results({"p99": samples}))


def test_publish_replaces_only_the_generated_part(tmp_path):
    full = results({row.key: {it: [1, 12345, 99999] for it in row.systems} for row in ROWS})
    page = tmp_path / "reference/performance.md"
    page.parent.mkdir()
    (tmp_path / "images").mkdir()
    page.write_text("no markers")
    with pytest.raises(BenchError, match="markers"):
        report.publish(full, tmp_path)
    assert page.read_text() == "no markers"

    page.write_text(f"before\n{report.BEGIN}outdated\n{manual.END}after\n")
    report.publish(full, tmp_path)
    expected = f"before\n{report.BEGIN}\n{report.markdown(full)}\n{manual.END}after\n"
    assert page.read_text("utf-8") == expected
    assert "12,300" in (tmp_path / "images/throughput.svg").read_text()
