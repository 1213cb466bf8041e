"""Use tasks and the test helpers in an environment that has only ``sprawl-client``."""

import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

from sprawl.client.backend import IS_NATIVE
from sprawl.tasks import App
from sprawl.testing import Node, TaskHarness, make_job, run_until_empty

app = App(f"standalone-{uuid.uuid4().hex}")


@app.task(cron="0 9 * * *", timezone="Europe/Berlin")
async def count(text: str = "") -> Count:
    return Count(len(text.split()))


@dataclass
class Count:
    words: int


assert not IS_NATIVE
assert make_job(json=1).json() == 1

with TaskHarness(app, now=datetime(2030, 1, 1, 7, tzinfo=UTC)) as harness:
    assert count.enqueue("to be").result() == Count(2)
    harness.advance(3600)
    assert [job.arguments for job in harness.jobs] == [{"text": "to be"}, {}]

jobs = [count.enqueue("to be"), *app.enqueue_many([count.call("or not to be")])]
run_until_empty(app.worker())
assert [job.result() for job in jobs] == [Count(2), Count(4)]
app.close()

try:
    Node("data")
except RuntimeError as error:
    print("ok" if "needs the package sprawl-node" in str(error) else error)  # noqa: T201
