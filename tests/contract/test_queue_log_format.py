"""Features that the release would misread raise the log format, and other features do not."""

import pytest

from tests.support.api.queues import failed_queue
from tests.support.api.tiers import log_format, post
from tests.support.nodes.process import NodeProcess

RELEASED_FORMAT = 5
FEATURES = {
    "none": lambda queue: queue.publish("now", delay_s=0),
    "delay": lambda queue: queue.publish("later", delay_s=60),
    "purge": lambda queue: post(queue.node, "/v1/topics/jobs:purge", {}),
    "redrive": lambda queue: post(queue.node, f"{queue.path}:redrive", {}),
}


@pytest.mark.parametrize("feature", FEATURES)
def test_only_new_features_prevent_a_downgrade(tmp_path, feature):
    with NodeProcess(tmp_path / "data", tmp_path / "log", {}) as node:
        node.start()
        FEATURES[feature](failed_queue(node, "jobs"))
        assert node.stop() == 0
        assert (log_format(node) > RELEASED_FORMAT) == (feature != "none")
