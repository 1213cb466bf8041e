"""Write and check schedules, retries, delays, cancellations and idempotency keys.

Each job's payload is also its idempotency key. Everything that waits is due after ``DEADLINE_S``.
"""

from datetime import UTC, datetime, timedelta

import httpx

from tests.compat.cases import DEADLINE_S, assert_nothing_is_due, call, pull, read, settle
from tests.compat.deployment import assert_matches
from tests.support.api.calls import retry_unavailable
from tests.support.polling import until

_RUNNER = "/v1/subscriptions/runner"
_STATES = {
    "retried-once": "delayed",
    "retried-twice": "delayed",
    "behind-retry": "blocked",
    "delayed": "delayed",
    "timed": "delayed",
    "cancelled-retry": "cancelled",
    "cancelled-delay": "cancelled",
    "cancelled-waiting": "cancelled",
}


def _publish(node, job, headers):
    headers = {"Idempotency-Key": job, "Sprawl-Key": job} | headers
    return call(node, "POST", "/v1/topics/tasks/messages", content=job, headers=headers)


def _explain(node, receipt):
    (status,) = call(node, "GET", f"/v1/messages/{receipt['id']}:explain")["subscriptions"]
    return status


def _write_schedules(node, has_paused):
    """Write a schedule that has already published, others that have not, and a deleted one."""
    poll = {"topic": "ticks", "payload": "poll", "key": "feeds", "missed": "all"}
    call(node, "PUT", "/v1/schedules/poll", poll | {"every_s": 2})
    until(lambda: call(node, "GET", "/v1/schedules/poll")["published"])
    periodic = {"topic": "ticks", "every_s": DEADLINE_S}
    month = (datetime.now(UTC) + timedelta(days=180)).month
    cron = {"topic": "ticks", "cron": f"0 9 L {month} *", "timezone": "Europe/Berlin"}
    schedules = {
        "poll": poll | periodic,
        "probe": periodic | {"base64": "/wA=", "missed": "skip"},
        "report": cron | {"json": {"pages": 3}, "headers": {"team": "billing"}},
    }
    if has_paused:
        schedules["suspended"] = periodic | {"payload": "suspended", "missed": "all"}
    for name, body in (schedules | {"deleted": periodic}).items():
        call(node, "PUT", f"/v1/schedules/{name}", body)
    call(node, "DELETE", "/v1/schedules/deleted")
    if has_paused:
        call(node, "POST", "/v1/schedules/suspended:pause")
    return {name: call(node, "GET", f"/v1/schedules/{name}") for name in schedules}


def write(node, *, has_paused_schedule):
    """Store the state and return what the checks expect."""
    topic = {"partitions": 4, "dedup_window_s": DEADLINE_S, "retention": {"acknowledged": True}}
    call(node, "PUT", "/v1/topics/tasks", topic)
    call(node, "PUT", _RUNNER, {"topics": ["tasks"], "retry": [DEADLINE_S], "max_rate": 1000})
    headers = {job: {} for job in _STATES} | {
        "behind-retry": {"Sprawl-Key": "retried-once"},
        "delayed": {"Sprawl-Delay": str(DEADLINE_S)},
        "timed": {"Sprawl-At": (datetime.now(UTC) + timedelta(seconds=DEADLINE_S)).isoformat()},
    }
    # The log start offset stays below the cancelled jobs, because they follow a pending one.
    for job in ("delayed", "cancelled-retry", "cancelled-delay", "cancelled-waiting"):
        headers[job]["Sprawl-Key"] = "delayed"
    headers["cancelled-delay"] = headers["delayed"]
    receipts = {job: _publish(node, job, headers[job]) for job in _STATES}

    leased = {message["payload"]: message for message in pull(node, 3, "runner")}
    settle(node, "runner", "nack", [leased.pop("retried-twice")], delay_s=0)
    settle(node, "runner", "nack", [*leased.values(), *pull(node, 1, "runner")])
    for job, state in _STATES.items():
        if state == "cancelled":
            assert call(node, "POST", f"/v1/messages/{receipts[job]['id']}:cancel", {})["cancelled"]
    return {
        "headers": headers,
        "receipts": receipts,
        "due": {job: _explain(node, one).get("until") for job, one in receipts.items()},
        "configs": {one: call(node, "GET", one)["config"] for one in (_RUNNER, "/v1/topics/tasks")},
        "schedules": _write_schedules(node, has_paused_schedule),
        "ticks": read(node, "ticks")[0],
    }


def check_pending(node, expected):
    """Check the jobs and schedules before anything is due."""
    for path, config in expected["configs"].items():
        # The number of replicas depends on the cluster that the data was restored into.
        actual = call(node, "GET", path)["config"] | {"replicas": config.get("replicas")}
        assert_matches(actual, config, path)

    # A pull makes the subscription reread its pending messages.
    def has_frozen_states():
        assert_nothing_is_due(node, "runner")
        return _states(node, expected) == _STATES

    until(has_frozen_states, lambda: _states(node, expected))
    for job, state in _STATES.items():
        if state == "delayed":
            due = datetime.fromisoformat(_explain(node, expected["receipts"][job])["until"])
            assert abs(due - datetime.fromisoformat(expected["due"][job])).total_seconds() <= 1, job
    listed = call(node, "GET", "/v1/schedules")["schedules"]
    assert [one["name"] for one in listed] == list(expected["schedules"])
    for name, schedule in expected["schedules"].items():
        assert_matches(call(node, "GET", f"/v1/schedules/{name}"), schedule, name)
    assert_matches(read(node, "ticks", allow_gaps=True)[0], expected["ticks"], "ticks")


def _states(node, expected):
    return {job: _state(node, job, receipt) for job, receipt in expected["receipts"].items()}


def _state(node, job, receipt):
    """Return a job's state. From level 12 on, an upload omits a job that is settled."""
    url = f"{node.url}/v1/messages/{receipt['id']}:explain"
    response = retry_unavailable(lambda: httpx.get(url, timeout=60))
    if _STATES[job] == "cancelled" and response.json().get("code") == "message_not_found":
        return "cancelled"
    assert response.is_success, response.text
    (status,) = response.json()["subscriptions"]
    return status["state"]


def check_idempotency_keys(node, expected, *, has_released_keys):
    """Repeat each publish. From 0.4.0 on, a cancellation releases the job's key."""
    for job, original in expected["receipts"].items():
        receipt = _publish(node, job, expected["headers"][job])
        if has_released_keys and _STATES[job] == "cancelled":
            assert receipt["id"] != original["id"]
        else:
            assert (receipt["id"], receipt["duplicate"]) == (original["id"], True)


def check_due(node, expected, periods):
    """Check the jobs and schedules once ``DEADLINE_S`` has passed ``periods`` times."""
    for attempts in (
        {"retried-once": 2, "retried-twice": 3, "delayed": 1, "timed": 1},
        {"behind-retry": 1},
    ):
        messages = pull(node, len(attempts), "runner")
        assert {one["payload"]: one["attempt"] for one in messages} == attempts
        settle(node, "runner", "ack", messages)
    assert_nothing_is_due(node, "runner")
    until(lambda: call(node, "GET", _RUNNER)["backlog"] == 0)

    poll = expected["schedules"]["poll"]
    published = poll["published"] + periods
    until(lambda: call(node, "GET", "/v1/schedules/poll")["published"] == published)
    until(lambda: call(node, "GET", "/v1/schedules/probe")["skipped"] == periods)
    until(lambda: len(read(node, "ticks")[0]) >= published)
    ticks = read(node, "ticks")[0][len(expected["ticks"]) :]
    assert [(one["key"], one["payload"]) for one in ticks] == [("feeds", "poll")] * periods
    first = datetime.fromisoformat(poll["next_at"])
    assert [datetime.fromisoformat(one["headers"]["schedule-time"]) for one in ticks] == [
        first + timedelta(seconds=DEADLINE_S * number) for number in range(periods)
    ]
    if "suspended" in expected["schedules"]:
        path = "/v1/schedules/suspended"
        assert_matches(call(node, "GET", path), expected["schedules"]["suspended"], path)
        resumed = call(node, "POST", f"{path}:resume")
        assert resumed["published"] == 0
        assert datetime.fromisoformat(resumed["next_at"]) > first + timedelta(seconds=DEADLINE_S)
