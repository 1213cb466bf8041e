"""Run the commands of docs/mirror.md against Apache Kafka."""

from contextlib import closing

import pytest

from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import Session, parse_steps


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
def test_page_prints_the_documented_output(tmp_path, kafka):
    for topic in ("orders", "orders.eu", "payments"):
        kafka.produce(kafka.create(topic), range(1000))
    kafka.commit("billing", "orders", 400)
    page = (ROOT / "docs/mirror.md").read_text().replace("kafka:9092", kafka.address)
    with closing(Session(tmp_path)) as session:
        for step in parse_steps(page):
            session.perform(step)
