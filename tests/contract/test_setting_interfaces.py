"""The clients and ``sprawlctl`` change settings on a real node."""

import json

import pytest

from sprawl.client.sync import Client
from tests.support.nodes.sprawlctl import ctl_at


@pytest.mark.medium
def test_time_basis_is_set_by_the_client_and_by_sprawlctl(node):
    with Client(node.url) as client:
        assert client.topics().put("basis", time_basis="record").config["time_basis"] == "record"
        options = ("--time-basis", "append", "--max-message-bytes", "1KiB", "-o", "json")
        edited = json.loads(ctl_at(node.url, "topic", "edit", "basis", *options).stdout)
        assert edited["config"] == client.topics().get("basis").config
    assert ("time_basis" in edited["config"], edited["config"]["max_message_bytes"]) == (
        False,
        1024,
    )
    assert edited.keys().isdisjoint(("dry_run", "effects"))
