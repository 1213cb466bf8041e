"""Today's ``sprawlctl`` asks again about a grown change, although the previous release cannot check it."""

from contextlib import closing

import pytest

from sprawl.client.sync import Client
from tests.compat.builds import with_release
from tests.compat.versions import PREVIOUS
from tests.support.nodes.cluster import Nodes
from tests.support.programs.terminal import sprawlctl_on_terminal

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@with_release(PREVIOUS)
def test_sprawlctl_compares_the_effects_itself(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("old")
        node.root = release
        node.start()
        with Client(node.url) as client:
            client.publish("jobs", "first")
            with sprawlctl_on_terminal("topic", "purge", "jobs", "-n", node.url) as terminal:
                terminal.read_until("of jobs?")
                client.publish("jobs", "second")
                terminal.type_line("y")
                terminal.read_until("change anyway?")
                assert "removes 2 messages" in terminal.text
                assert "cannot stop these effects from growing" in terminal.text
                assert client.topics().get("jobs").messages == 2
                terminal.type_line("y")
                assert terminal.wait() == 0
            assert client.topics().get("jobs").messages == 0

        command = "schedule", "create", "daily", "jobs", "--every", "1d", "-n", node.url
        with sprawlctl_on_terminal(*command) as terminal:
            assert terminal.wait() == 0
            assert "cannot preview this change" in terminal.text
