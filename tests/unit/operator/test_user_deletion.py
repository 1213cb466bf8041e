"""Deleting the resource that manages a user revokes its token, even if it has a duplicate."""

from unittest.mock import AsyncMock, Mock

import pytest

from sprawl.operator import entities


@pytest.mark.parametrize(
    ("kind", "deleted", "methods"),
    [("SprawlUser", 0, ["DELETE"]), ("SprawlUser", 1, []), ("SprawlTopic", 0, [])],
)
async def test_deleting_one_of_two_resources(monkeypatch, kind, deleted, methods):
    spec = {"cluster": "events", "name": "shop", "deletionPolicy": "Delete"}
    resources = [
        {"kind": kind, "spec": spec, "metadata": {"name": at, "uid": at, "creationTimestamp": at}}
        for at in "12"
    ]
    resources[deleted]["metadata"]["deletionTimestamp"] = "3"
    kube = AsyncMock()
    kube.get.return_value, kube.select.return_value = {"metadata": {}}, resources
    monkeypatch.setattr(entities, "Cluster", Mock())
    monkeypatch.setattr(entities, "_request", request := AsyncMock())
    await entities.reconcile(kube, None, resources[deleted])
    assert [call.args[3] for call in request.await_args_list] == methods
