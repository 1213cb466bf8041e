"""Fair delivery, and queues with many blocked, retrying or cancelled jobs, on one node."""

import pytest

from tests.support.api import backlogs
from tests.support.nodes.process import NodeProcess

pytestmark = pytest.mark.medium


@pytest.fixture
def broker(tmp_path):
    with NodeProcess(tmp_path / "data", tmp_path / "log") as node:

        def crash():
            node.kill()
            node.start()

        node.start()
        yield backlogs.Broker(node, "jobs", "workers", crash)
        assert "Traceback" not in node.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("order", ["key", "none"])
@pytest.mark.parametrize("scenario", backlogs.WITH_EITHER_ORDER)
def test_fair_delivery_with_either_order(broker, scenario, order):
    scenario(broker, order)


@pytest.mark.parametrize("scenario", backlogs.SMALL)
def test_fair_delivery(broker, scenario):
    scenario(broker)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", backlogs.LARGE)
def test_large_backlog(broker, scenario):
    scenario(broker)
