"""Run jobs over HTTP in a subscription that has a history, and read that history."""

from tests.support.polling import until


class HistoryQueue:
    """A topic and a subscription with the same name."""

    def __init__(self, http, name, **settings):
        self.http, self.name = http, name
        body = {"topics": [name], "from": "earliest", "history": True, **settings}
        http.put(f"/v1/subscriptions/{name}", json=body).raise_for_status()

    def publish(self, job_id, key=None):
        headers = {"idempotency-key": job_id} | ({"sprawl-key": key} if key else {})
        response = self.http.post(
            f"/v1/topics/{self.name}/messages", content="job", headers=headers
        )
        return response.raise_for_status().json()["id"]

    def pull(self, **fields):
        response = self.http.post(
            f"/v1/subscriptions/{self.name}:pull",
            json={"wait_s": 10, **fields},
            headers={"worker-name": "scanner-1"},
        )
        return response.raise_for_status().json()["messages"]

    def settle(self, verb, messages, **fields):
        body = {"ack_ids": [one["ack_id"] for one in messages], **fields}
        response = self.http.post(f"/v1/subscriptions/{self.name}:{verb}", json=body)
        assert response.raise_for_status().json()["results"] == ["ok"] * len(messages)

    def messages(self):
        return _read_messages(self.http, self.name)

    def records(self, count):
        return read_history(self.http, self.name, count)


def read_history(http, name, count):
    """Wait until a subscription's history has at least ``count`` records, and return all."""
    until(lambda: len(_read_messages(http, name)) >= count)
    return [one["json"] for one in _read_messages(http, name)]


def _read_messages(http, name):
    query = {"from": "earliest", "limit": 1_000, "max_bytes": 8 << 20, "value": "json"}
    return http.get(f"/v1/topics/{name}.history/messages", params=query).json().get("messages", [])
