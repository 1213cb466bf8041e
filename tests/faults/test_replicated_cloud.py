"""Row M6: leaders are killed repeatedly during cloud uploads."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.faults.harness import note_result, per_form
from tests.support.cloud.uploading_cluster import Moving
from tests.support.nodes.cluster import Nodes

pytestmark = [pytest.mark.fault, pytest.mark.M6, pytest.mark.timeout(3_600)]

KILLS: Final = per_form(2, 5, 30)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    made.close()


@pytest.mark.needs("duckdb")
@pytest.mark.parametrize("program", ["fast-janitor", "transferring-fast-janitor"])
def test_each_message_is_in_the_bucket_once_after_all_kills(
    nodes: Nodes, tmp_path: Path, seed: int, program: str
) -> None:
    cluster = Moving(nodes, tmp_path, seed, program)
    draw = random.Random(seed)
    for _ in range(KILLS):
        cluster.publish(50)
        # An upload takes a few hundred milliseconds.
        dead = cluster.kill_leader(draw.choice((0, draw.random() / 2)))
        cluster.publish(20)
        cluster.start(dead)
    cluster.wait_until_moved()
    cluster.wait_until_cleared()
    for topic, sent in cluster.acknowledged.items():
        assert cluster.read(topic) == sent
    nodes.close()
    messages, places = cluster.in_bucket()
    acknowledged = sum(map(len, cluster.acknowledged.values()))
    figures = {
        "kills": KILLS,
        "acknowledged": acknowledged,
        "in the bucket": messages,
        "there twice": messages - places,
    }
    row, what = (
        ("M6-slots", ", whose slots change theirs")
        if program == "transferring-fast-janitor"
        else ("M6", "")
    )
    note_result(row, f"leaders killed while they move to the cloud{what}", seed, figures)
    assert (messages, places) == (acknowledged, acknowledged)
