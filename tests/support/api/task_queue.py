"""Run tasks over HTTP, as a worker would, and read the report of their failures."""

import json

from tests.support.api.job_history import HistoryQueue
from tests.support.polling import until

_BATCH_TYPE = {"content-type": "application/vnd.sprawl.messages+json"}


class TaskQueue(HistoryQueue):
    """A queue in which a failed job waits for an hour, so that a pull gets only new jobs."""

    def __init__(self, http, name, **settings):
        super().__init__(
            http, name, **{"order": "none", "retry": [3_600], "lease_s": 600, **settings}
        )

    def enqueue(self, *tasks, topic=None):
        """Publish one job of each task. None stands for a job that is no task."""
        messages = [
            {"payload": "{}", "headers": {} if task is None else {"sprawl-task": task}}
            for task in tasks
        ]
        path, content = (
            f"/v1/topics/{topic or self.name}/messages",
            json.dumps({"messages": messages}),
        )
        self.http.post(path, content=content, headers=_BATCH_TYPE).raise_for_status()

    def lease(self, *tasks, topic=None, **fields):
        """Publish jobs, and return them once all are leased."""
        self.enqueue(*tasks, topic=topic)
        jobs = []
        while len(jobs) < len(tasks):
            jobs += self.pull(max=min(1_000, len(tasks) - len(jobs)), **fields)
        return jobs

    def fail(self, task, *errors, verb="nack", topic=None):
        """End one attempt of a task with each error, and return the jobs' ids."""
        jobs = self.lease(*[task] * len(errors), topic=topic)
        for job, error in zip(jobs, errors, strict=True):
            self.settle(verb, [job], reason=error)
        return [job["id"] for job in jobs]

    def report(self, **query):
        response = self.http.get("/v1/task-failures", params={"subscription": self.name, **query})
        return response.raise_for_status().json()

    def await_failures(self, expected, **query):
        """Wait for a complete report whose ``summary`` is ``expected``, and return it."""

        def current():
            found = self.report(**query)
            return found["complete"] and summary(found) == expected and found

        return until(current, lambda: f"{self.report(**query)} is {expected}")


def summary(report):
    """Return each task with (error, failed, expired, dead) of its errors."""
    fields = "error", "failed", "expired", "dead"
    return [
        (task["task"], [tuple(map(one.get, fields)) for one in task["errors"]])
        for task in report["tasks"]
    ]
