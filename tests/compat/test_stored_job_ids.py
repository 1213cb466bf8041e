"""Job ids that 0.7.0 indexed as evictable stay unique across an upgrade and a rollback."""

from contextlib import closing

import pytest

from tests.compat.builds import with_release
from tests.compat.cases import DEADLINE_S, call
from tests.compat.versions import CURRENT, ReleaseNodes, assert_understood, restart_with
from tests.support.api.tiers import metric, to_disk

pytestmark = [pytest.mark.long, pytest.mark.needs("older-revision"), with_release("0.7.0")]


def _publish(node, job_id):
    headers = {"Idempotency-Key": job_id, "Sprawl-Delay": f"{DEADLINE_S}s"}
    return call(node, "POST", "/v1/topics/jobs/messages", content="job", headers=headers)["id"]


def test_ids_that_resemble_generated_keys_stay_unique(tmp_path, release):
    with closing(ReleaseNodes(tmp_path, release)) as nodes:
        node, stored = nodes.start("n0"), {}
        call(node, "PUT", "/v1/topics/jobs", {"dedup_window_s": 1})
        call(node, "PUT", "/v1/subscriptions/work", {"topics": ["jobs"]})
        for number, root in enumerate((CURRENT, release)):
            job_id = f"0123456789abcdef01234567{number}"
            stored[job_id] = _publish(node, job_id)
            to_disk(node, "jobs")
            restart_with(root, node, [node])
            assert metric(node, "sprawl_dedup_job_ids") == len(stored)
            assert {one: _publish(node, one) for one in stored} == stored
        assert_understood([node])
