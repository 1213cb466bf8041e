"""The reconcile loop of one resource."""

import asyncio

import pytest
from lightkube import ApiError
from lightkube.models.meta_v1 import Status

from sprawl.operator import controller


@pytest.mark.parametrize(("code", "is_logged"), [(404, False), (409, False), (500, True)])
async def test_a_change_while_a_failure_is_reported_is_retried_silently(
    monkeypatch, caplog, code, is_logged
):
    spec = {"cluster": "missing", "deletionPolicy": "Retain"}
    topics = [{"kind": "SprawlTopic", "metadata": {"generation": 1}, "spec": spec}]
    reasons = []

    class Kube:
        async def get(self, kind, _name):
            return topics.pop() if kind == "SprawlTopic" and topics else None

        async def update(self, _resource, changes):
            reasons.extend(condition["reason"] for condition in changes["status"]["conditions"])
            raise ApiError(status=Status(code=code, message="rejected"))

    monkeypatch.setattr(controller, "Kube", lambda *_: Kube())
    loops, key = controller._Controller(None, None, 0), ("SprawlTopic", "default", "orders")
    loops._loops[key] = None
    await loops._run(*key, asyncio.Event())
    assert reasons == ["ClusterNotFound"] and not loops._loops
    assert ("ApiError: rejected" in caplog.text) is is_logged
