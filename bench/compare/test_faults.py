import manual
from clusters import ROOT
from faults.grants import GrantReader
from faults.network import FIN, PROBE, SYN, B, Packet
from faults.results import BEGIN, Result, columns, longest_gap, table

HANDSHAKE = b"\x89LOCKKPR\0\0\0\1"
GRANTED = bytes.fromhex("00000007 088301 5a02082a")
# The request ID equals the tag of a grant.
RELEASED = bytes.fromhex("00000004 085a 6a00")


def response(offset, payload, flags=0):
    # The sequence number wraps within the first frame.
    return Packet(B, PROBE, 2379, 40000, (offset - 14) % 2**32, flags, payload)


def connected_reader():
    reader = GrantReader()
    assert not reader.completes_grant(response(-1, b"", SYN))
    return reader


def test_grant_counts_once_however_it_is_segmented():
    data = HANDSHAKE + RELEASED + GRANTED
    for split in range(len(data)):
        reader = connected_reader()
        assert not reader.completes_grant(response(0, data[:split]))
        assert reader.completes_grant(response(split, data[split:]))
        assert not reader.completes_grant(response(0, data))


def test_grant_on_an_abandoned_connection_does_not_count():
    reader = connected_reader()
    reader.completes_grant(Packet(PROBE, B, 40000, 2379, 0, FIN, b""))
    assert not reader.completes_grant(response(0, HANDSHAKE + GRANTED))


def test_gap_includes_both_ends_of_the_period():
    assert longest_gap([0, 14, 15], 10, 16) == (4, False)
    assert longest_gap([0, 11, 30], 10, 16) == (5, True)
    assert longest_gap([], 10, 16) == (6, True)


def test_cell_shows_the_worst_values_of_all_runs():
    runs = [Result(1, False, [0, 5], 0, "1"), Result(25, True, [2, 3], 3, "1")]
    assert columns(runs) == ["≥ 25.0 (3 of 3 servers exited)", "2 / 5"]
    assert columns([*runs, None]) == ["failed", "failed"]


def test_cell_from_an_overloaded_machine_is_marked():
    assert columns([Result(1, False, [0, 0], 0, "1", 0.5)])[0] == "1.0 (machine overloaded)"


def test_fault_table_replaces_only_its_section_of_the_manual(tmp_path):
    original = (ROOT / "docs/reference/performance.md").read_text("utf-8")
    page = tmp_path / "reference/performance.md"
    page.parent.mkdir()
    page.write_text(original, "utf-8")
    text = table({"control": {"etcd": [Result(0.12, False, [0, 1], 0, "1")]}})
    manual.publish(tmp_path, BEGIN, text)
    before, after = page.read_text("utf-8").split(f"\n{text}\n")
    assert "| No fault | 0.1 | 0 / 1 |" in text
    assert before == original.partition(BEGIN)[0] + BEGIN
    assert after == manual.END + original.rpartition(manual.END)[2]
