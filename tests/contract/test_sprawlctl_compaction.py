"""The key compaction example of docs/topics.md."""

import json

import pytest

from tests.support.api.backups import sprawlctl


@pytest.mark.medium
def test_compact_a_topic_from_the_command_line(start):
    node = start()
    for command in (
        "topic create users --cleanup-policy compact",
        "pub users --key ann Paris",
        "pub users --key ann Rome",
        "pub users --key bob --tombstone",
        "tier compact",
    ):
        sprawlctl(*command.split(), "-n", node.url)
    output = sprawlctl("sub", "users", "--from=earliest", "-e", "-o=ndjson", "-n", node.url).stdout
    messages = map(json.loads, output.splitlines())
    assert [(m["offset"], m["payload"], m.get("tombstone")) for m in messages] == [
        (1, "Rome", None),
        (2, "", True),
    ]
