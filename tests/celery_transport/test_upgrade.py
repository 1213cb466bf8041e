"""Mix this transport with that of version 0.4.0, which has no priorities."""

import pytest

from tests.celery_transport.deployment import Deployment
from tests.compat.builds import release, with_release
from tests.support.polling import TIMEOUT_S, until

__all__ = ["release"]  # fixtures

pytestmark = [pytest.mark.long, pytest.mark.needs("older-revision")]
SEND = "from tests.celery_transport.tasks import record; record.apply_async(['old'], priority=9)"


@pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)
@with_release("0.4.0")
def test_workers_and_producers_upgrade_in_any_order(tmp_path, url, client, namespace, release):
    (tmp_path / "old").mkdir()
    with Deployment(tmp_path / "old", url) as old, Deployment(tmp_path, url) as new:
        old.environment["PYTHONPATH"] = str(release)
        new.send("record", "first", priority=9)
        worker = old.start_worker("w1", "-c1")
        new.send("record", "new", priority=9)
        until(lambda: old.runs() == ["first", "new"])
        assert new.inspect().ping()
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0

        assert old.spawn("producer", "-c", SEND).wait(TIMEOUT_S) == 0
        assert "ignores message priorities" in old.log("producer")
        new.start_worker()
        assert old.spawn("producer", "-c", SEND).wait(TIMEOUT_S) == 0
        until(lambda: new.runs() == ["old", "old"])
        prefix = f"{namespace}.priority.9"
        until(lambda: new.call("add", 1, 2, priority=9) and list(client.topics().list(prefix)))
