"""Run the manual's recipes for MirrorMaker 2 from their own text."""

import subprocess

import pytest

from tests.kafka.mirror.clusters import Side
from tests.support.kafka.apache import mirror_maker_command
from tests.support.kafka.deployment import deploy
from tests.support.programs.child_process import Program, wait_for
from tests.support.programs.shell import ROOT, blocks_of

pytestmark = [pytest.mark.long, pytest.mark.needs("kcat"), pytest.mark.timeout(900)]

PAGE = (ROOT / "docs/reference/kafka-ecosystem.md").read_text()
FROM_KAFKA, BETWEEN_CLUSTERS, _ = blocks_of(PAGE, "properties")
CHECK = blocks_of(PAGE, "sh")[0]


def follow_recipe(path, properties, source, topic, target, copy):
    def passes_check(old=topic, new=copy):
        script = CHECK.replace("kafka:9092 orders", f"{source.address} {old}")
        script = script.replace("sprawl:9092 orders", f"{target.address} {new}")
        done = subprocess.run(["bash", "-c", script], capture_output=True, timeout=120, check=False)
        return done.stdout == b"equal\n"

    source.create(topic, 1, {"max.message.bytes": 4 << 20})
    source.begin(topic, range(100)).commit_transaction()
    source.begin(topic, ["aborted"] * 420).abort_transaction()
    source.produce(topic, [b"x" * 2_000_000, *range(100, 200)])
    source.commit("shipping", topic, source.watermarks(topic)[1])
    assert not passes_check("missing", "missing")

    path.write_text(properties)
    with Program(*mirror_maker_command(path)):
        wait_for(lambda: copy in target.topics(), copy, timeout_s=600, interval_s=2)
        wait_for(passes_check, "an equal copy", timeout_s=300, interval_s=2)
        values = target.dump(copy, "%s")
        assert len(values) == 201 and b"aborted" not in values
        wait_for(lambda: target.committed("shipping", copy).offset == 201, "no lag", interval_s=2)
    source.produce(topic, ["not copied"])
    assert not passes_check()


@pytest.mark.needs("apache-kafka", "mirror-maker")
def test_mirror_maker_from_kafka(tmp_path, kafka, target):
    text = FROM_KAFKA.replace("kafka:9092", kafka.address).replace("sprawl:9092", target.address)
    follow_recipe(tmp_path / "mm2.properties", text, kafka, "orders", target, "orders")


@pytest.mark.needs("mirror-maker")
def test_mirror_maker_between_sprawl_clusters(tmp_path, target):
    first_shared = BETWEEN_CLUSTERS.split()[-2]
    text = BETWEEN_CLUSTERS + FROM_KAFKA[FROM_KAFKA.index(first_shared) :]
    with deploy(tmp_path / "east", 1) as east:
        source = Side(east.address())
        text = text.replace("sprawl-east:9092", source.address)
        text = text.replace("sprawl-west:9092", target.address)
        follow_recipe(tmp_path / "mm2.properties", text, source, "events", target, "east.events")
