import matrix
from columns import COLUMNS, FEATURES, FILLERS
from generators import Sample


def test_large_input_is_at_least_ten_times_the_small_one():
    for feature in FEATURES:
        assert feature.large[0] >= 10 * feature.small[1]
        assert feature.sizes(1) == feature.sizes(1)
        assert len({feature.sizes(seed) for seed in range(20)}) > 1


def test_every_cell_has_an_alternative_and_its_data():
    for feature in FEATURES:
        for column in (it for it in COLUMNS if feature.key in it.ours.features):
            assert column.alternatives(feature)
            for client in column.ours, *column.alternatives(feature):
                assert feature.key in FILLERS[client.target].features or not feature.needs_data


def test_cell_has_the_median_ratios_and_the_commits_of_both_inputs():
    def runs(*rates, commits):
        theirs = Sample(100, 1, 200)
        return [matrix.Comparison(Sample(it, 1, int(it * commits)), theirs, "etcd") for it in rates]

    feature, column = FEATURES[0], COLUMNS[0]
    small, large = feature.sizes(7)
    results = {
        (feature, column, large): runs(1_200, 3_000, 900, commits=0.25),
        (feature, column, small): runs(50, 40, 90, commits=2),
    }
    assert "| **0.5 / 12**<br>2 / 0.25 |" in matrix.table(results, 7)
    assert "| 0.5 0.4 0.9 | etcd |" in matrix.ranking(results).splitlines()[2]
