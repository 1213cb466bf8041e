"""Finalize an upgrade, and wait for a feature level."""

import httpx

from tests.support.api.calls import ask
from tests.support.polling import until


def finalize(node, headers=None):
    """Finalize the upgrade through a node. Retry while a member is starting or unreachable."""

    def is_finished():
        response = httpx.post(f"{node.url}/v1/cluster:upgrade", headers=headers, timeout=60)
        assert response.status_code in (200, 503, 504), response.text
        return response.is_success

    until(is_finished)


def until_level(cluster, level):
    """Wait until every node sees every member announce a level."""
    for node in cluster:
        until(lambda node=node: _levels(node) == [level] * len(cluster))


def _levels(node):
    return [member["feature_level"] for member in ask(node, "/v1/cluster")["members"]]
