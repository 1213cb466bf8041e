"""Features that the release would misread raise the log format, and other features do not."""

import pytest

from sprawl.log.store.log_store import FORMAT_STATE, counter_of, first_states
from tests.contract.test_redrive import failed_queue
from tests.contract.tier_calls import post
from tests.faults.node import NodeProcess

RELEASED_FORMAT = 5
FEATURES = {
    "none": lambda queue: queue.publish("now", delay_s=0),
    "delay": lambda queue: queue.publish("later", delay_s=60),
    "purge": lambda queue: post(queue.node, "/v1/topics/jobs:purge", {}),
    "redrive": lambda queue: post(queue.node, f"{queue.path}:redrive", {}),
}


def log_format(node):
    (state,) = first_states(node.directory, [FORMAT_STATE])
    return state and counter_of(*state)


@pytest.mark.parametrize("feature", FEATURES)
def test_only_new_features_prevent_a_downgrade(tmp_path, feature):
    with NodeProcess(tmp_path / "data", tmp_path / "log", {}) as node:
        node.start()
        FEATURES[feature](failed_queue(node, "jobs"))
        assert node.stop() == 0
        assert (log_format(node) > RELEASED_FORMAT) == (feature != "none")
