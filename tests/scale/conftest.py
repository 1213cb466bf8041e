"""Bucket fixtures and helpers that run the examples in docs/reference/sql.md."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import certifi
import pytest

from sprawl._native import slot_of
from sprawl.cloud.commit.inventory import _encode_list
from sprawl.cloud.commit.live_topics import _encode_live_topics
from sprawl.cloud.commit.metadata import BucketMetadata, encode_metadata
from sprawl.cloud.store.hidden_rows import hidden_states
from sprawl.cloud.store.layout import (
    INVENTORY_PREFIX,
    LIVE_TOPICS_KEY,
    METADATA_KEY,
)
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE
from sprawl.system.clock import SystemClock
from tests.models.bucket import CLUSTER, FolderBucket, filled, topic_record
from tests.models.segment import APPEND_NS, TOPICS
from tests.support.cloud import servers

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/reference/sql.md"
BUCKET = "sprawl-messages"
TABLE_BUCKET = "table"


def block(heading: str, kind: str) -> str:
    """Return the only code block of language ``kind`` under ``heading``."""
    (section,) = re.findall(rf"(?ms)^## {heading}\n(.*?)(?=^## |\Z)", DOCUMENT.read_text())
    (found,) = re.findall(rf"(?ms)^```{kind}\n(.*?)^```", section)
    return str(found)


def run(
    program: list[str], variables: Mapping[str, str] | None = None, timeout_s: float = 300
) -> str:
    """Run a program, assert that it succeeds and return its output."""
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("MINIO_", "SPRAWL_", "AWS_"))}
    # Polars makes no request, even without TLS, unless it finds a CA certificate.
    clean["SSL_CERT_FILE"] = certifi.where()
    done = subprocess.run(
        program,
        capture_output=True,
        text=True,
        check=False,
        timeout=timeout_s,
        env={**clean, "PYTHONPATH": os.pathsep.join(sys.path), **(variables or {})},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_python(code: str, names: Mapping[str, str], timeout_s: float = 300) -> str:
    """Substitute the placeholders in a Python example, run it and return its output."""
    for name, value in names.items():
        assert name in code, f"the block does not name {name}"
        code = code.replace(name, value)
    return run([sys.executable, "-c", code], timeout_s=timeout_s)


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> FolderBucket:
    """A file system bucket with two uploads: 36 messages, two topics, three days."""
    return filled(tmp_path_factory.mktemp("objects"))


@pytest.fixture(scope="session")
def table(tmp_path_factory: pytest.TempPathFactory) -> FolderBucket:
    """The same messages after a purge and a restore that hid some, and during a merge."""
    made = filled(tmp_path_factory.mktemp("table"))
    (topic_id,) = (key for key, name in TOPICS.items() if name == "orders.eu")
    states = hidden_states(slot_of("orders.eu", 3), topic_id, 3, [(20, 22), (26, 28)])
    metadata = BucketMetadata(
        covers={},
        topics={key.to_bytes(8): topic_record(name) for key, name in TOPICS.items()},
        offsets=[(topic_id, 3, 14, 0)],
        subscriptions={key.removeprefix(SUBSCRIPTION_STATE): one for key, one in states.items()},
        taken_ns=APPEND_NS,
    )
    made.put(METADATA_KEY, encode_metadata(metadata))
    made.put(LIVE_TOPICS_KEY, _encode_live_topics(metadata))
    for day in made.top.glob("data/*"):
        keys = [f"data/{day.name}/{path.name}" for path in sorted(day.iterdir())]
        made.put(INVENTORY_PREFIX + day.name, _encode_list(keys))
        made.put(f"data/{day.name}/{'f' * 12}0001{'0' * 16}-0001.parquet", made.read(keys[0]))
    return made


@pytest.fixture(scope="session")
def minio(
    folder: FolderBucket, table: FolderBucket, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[StoreLocation]:
    """A MinIO server with the objects of ``folder`` in BUCKET, and of ``table`` in TABLE_BUCKET."""
    with servers.minio(tmp_path_factory.mktemp("minio")) as any_place:
        for bucket, source in ((BUCKET, folder), (TABLE_BUCKET, table)):
            store, clock = open_store(replace(any_place, bucket=bucket)), SystemClock()
            store.prepare(Deadline(clock, 20))
            for path in source.top.rglob("*"):
                if path.is_file():
                    key = f"sprawl/{CLUSTER}/{path.relative_to(source.top).as_posix()}"
                    store.put(key, path.read_bytes(), Deadline(clock, 20))
            store.close()
        yield replace(any_place, bucket=BUCKET)
