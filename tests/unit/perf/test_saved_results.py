"""Saving one result per row, with the range of its ratios."""

from bench.results import RESULTS, round_ratios, save_result


def test_a_result_replaces_only_that_of_its_row(tmp_path):
    for day, row in [(1, "keys"), (1, "blocked-keys"), (1, "keys-10x"), (2, "keys")]:
        save_result(tmp_path, {"row": row, "date": f"2027-01-0{day}T12:00:00+00:00"})
    names = sorted(path.stem for path in tmp_path.iterdir())
    assert names == ["2027-01-01-blocked-keys", "2027-01-01-keys-10x", "2027-01-02-keys"]


def test_the_repository_has_one_result_per_row():
    rows = sorted(path.stem[11:] for path in RESULTS.glob("[0-9]*.json"))
    assert rows == sorted(set(rows))


def test_ratios_compare_the_samples_of_one_round():
    def system(*values):
        return {"median": {}, "samples": [{"value": value} for value in values]}

    systems = {"sprawl": system(4, 9, 10), "kafka": system(1, 3, 5), "failed": {"samples": []}}
    assert round_ratios(systems) == {"kafka": {"value": {"median": 3, "min": 2, "max": 4}}}
