"""Data that 0.2.0 cannot read is accepted only after the whole cluster is upgraded."""

from contextlib import closing
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.compat.builds import with_release
from tests.support.api.calls import retry_unavailable
from tests.support.kafka.extended_records import MANY, ODD, fetch_all, produce, raw_batch
from tests.support.kafka.nodes import KafkaNodes, connect, http
from tests.support.nodes.cluster import until_both_replicate
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release("0.2.0"),
]

_ROOT = Path(__file__).resolve().parents[2]
_CONFIG = {"kafka": {"hints": {"segment.ms": "1"}}}
_JOB_QUEUE_REQUESTS = (
    ("PUT", "/v1/topics/t", {"retention": {"acknowledged": True}}),
    ("PUT", "/v1/subscriptions/limited", {"topics": ["t"], "max_rate": 5}),
    ("PUT", "/v1/schedules/yearly", {"topic": "t", "cron": "@yearly"}),
    ("POST", "/v1/messages/job:cancel", {}),
)


def _job_queue_responses(node):
    for method, path, body in _JOB_QUEUE_REQUESTS:
        yield retry_unavailable(partial(httpx.request, method, node.url + path, json=body))


def test_extended_batches_and_new_settings_wait_for_the_upgrade(release, tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        old = nodes.make("old")
        old.root = release
        old.start()
        new = nodes.start("new", old)
        until_both_replicate((new, old))
        # The restart moves leadership to the new node.
        assert old.stop() == 0
        old.start()
        until_both_replicate((new, old))
        http(new, "PUT", "/v1/topics/t", json={})
        with connect(new) as wire:
            for records in (*([one] for one in ODD), MANY):
                result = wire.produce("t", raw_batch(records))
                assert result.error_code and "upgraded" in result.error_message
        assert httpx.put(f"{new.url}/v1/topics/t", json=_CONFIG).json()["code"] == "not_available"
        http(new, "POST", "/v1/topics/jobs/messages", headers={"Idempotency-Key": "job"})
        assert {one.json()["code"] for one in _job_queue_responses(new)} == {"not_available"}

        assert old.stop() == 0
        old.root = _ROOT
        old.start()
        until(lambda: httpx.put(f"{new.url}/v1/topics/t", json=_CONFIG, timeout=60).is_success)
        produce(new, "t", raw_batch(ODD))
        assert fetch_all(new, "t") == ODD
        assert all(one.is_success for one in _job_queue_responses(new))
