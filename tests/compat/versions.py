"""Start nodes with a release, move them between versions, and run a release's ``sprawlctl``."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.api.calls import ask
from tests.support.kafka.nodes import KafkaNodes
from tests.support.nodes.sharded import SETTLE_S, until_settled
from tests.support.polling import until
from tests.support.ports import free_port

CURRENT = Path(__file__).resolve().parents[2]
"""The source tree under test."""
PREVIOUS = "0.7.0"
"""The release to which an upgrade can be rolled back."""

# What a node logs when it cannot understand a peer or a stored record.
_MISUNDERSTOOD = re.compile(
    r"Traceback|is down: (invalid|malformed|unknown|no handler)|invalid Raft frames"
    r"|does not know type|invalid_progress|invalid_config|cannot be decoded|is corrupt|malformed"
    r"|invalid cloud tier (message|response)|invalid \w+ from a peer|unknown request"
)


class ReleaseNodes(KafkaNodes):
    """Creates nodes with all listeners, which run the source tree ``root`` until a test changes it."""

    def __init__(self, folder, root):
        super().__init__(folder)
        self.root = root

    def make(self, name, *seeds, **settings):
        node = super().make(name, *seeds, **settings)
        node.settings["SPRAWL_SQS_PORT"] = str(free_port())
        node.root = self.root
        return node


def until_healthy(cluster):
    """Wait for the state in which ``sprawlctl doctor`` passes and leadership is spread again."""
    if len(cluster) == 1:
        until(cluster[0].is_ready)
        return
    until_settled(cluster)
    until(lambda: not any(ask(node, "/health")["problems"] for node in cluster), timeout_s=SETTLE_S)


def restart_with(root, node, cluster):
    """Restart a member with another source tree, and wait until the cluster is healthy."""
    assert node.stop() == 0
    node.root, node.program = root, "sprawl"
    node.start()
    until_healthy(cluster)


def assert_understood(cluster):
    """Check that no node has met a message or a record that it cannot read."""
    for node in cluster:
        lines = node.log.read_text().splitlines()
        assert not list(filter(_MISUNDERSTOOD.search, lines)), node.name


def run_ctl_of(root, *words, status=0):
    """Run the ``sprawlctl`` of a source tree, and check its exit status."""
    command = [sys.executable, "-m", "sprawl.cli.ctl", *map(str, words)]
    variables = os.environ | {"PYTHONPATH": str(root)}
    done = subprocess.run(
        command, cwd=root, env=variables, check=False, capture_output=True, text=True
    )
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done
