import matrix
import sites
from columns import COLUMNS
from faults.network import CLIENTS, Packet
from generators import Sample
from workloads import NATIVE


def test_delay_follows_the_sites_of_the_cluster_that_owns_the_port():
    geography = sites.Geography()
    geography.sites_by_port = {1: {0: "A", 1: "B", 2: "C"}, 2: {0: "C", 1: "A", 2: "B"}}
    geography.client_site = "B"

    def delay(source, target, *ports):
        return geography.round_trip_ms(Packet(source, target, *ports, 0, 0, b""))

    assert [delay(CLIENTS, it, 9, 1) for it in range(3)] == [12, 0, 80]
    assert [delay(it, CLIENTS, 2, 9) for it in range(3)] == [80, 12, 0]
    assert [delay(0, 1, 9, port) for port in (1, 2, 3)] == [12, 70, 0]


def test_every_cell_has_an_alternative_and_a_replay_has_only_etcd():
    for column in (sites.with_peers_at_sites(it) for it in COLUMNS if it.ours.target == NATIVE):
        for feature in (it.feature for it in sites.ROWS if it.feature.key in column.ours.features):
            allowed = {"etcd"} if feature.key == "replays" else {"etcd", "ZooKeeper"}
            assert "etcd" in (found := {it.target for it in column.alternatives(feature)})
            assert found <= allowed


def test_cell_has_the_ratio_and_the_time_of_each_site():
    theirs = Sample(10, 1, 20)
    results = {
        (sites.ROWS[0], COLUMNS[0], site): [matrix.Comparison(Sample(it, 1, 2 * it), theirs, "")]
        for site, it in zip(sites.SITES, (40, 20, 5), strict=True)
    }
    assert "| Lock | **4.0 / 2.0 / 0.5**<br>25 / 50 / 200 ms<br>2 |" in sites.table(results)


def test_tls_row_compares_our_clients_with_one_that_has_tls():
    [row] = (it for it in sites.ROWS if it.has_tls)
    compared = [it for it in map(row.compared, COLUMNS) if it]
    assert {it.ours.target for it in compared} == {NATIVE}
    assert {it.name for column in compared for it in column.peers} == {"etcd", "etcdctl"}
