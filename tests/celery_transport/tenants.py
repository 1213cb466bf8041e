"""Workloads of a multi-tenant Celery app, for the tests and for ``bench.tenants``."""

import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.polling import until

SETTINGS = {"worker_prefetch_multiplier": 1, "result_backend": None}
# The options and the failure of each kind of task. One that fails calls the API twice.
_KINDS = [
    ({}, None),
    ({"countdown": 1}, None),
    ({"priority": 9}, None),
    ({}, "retry"),
    ({"priority": 3, "countdown": 2}, "autoretry"),
]


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        tenant, _, label = self.path[1:].partition("/")
        self.server.calls[tenant].append((time.monotonic(), label))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def counting_api():
    """Yield the URL of a loopback server, and the time and the label of each tenant's calls."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.calls = defaultdict(list)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", server.calls
        finally:
            server.shutdown()


def send_mixed_tasks(deployment, api_url, tenants, count):
    """Send ``count`` tasks of all kinds for each tenant. Return the number of calls per tenant."""
    kinds = [_KINDS[number % len(_KINDS)] for number in range(count)]
    for number, (options, failure) in enumerate(kinds):
        for tenant in tenants:
            url = f"{api_url}/{tenant}/{number}"
            deployment.send("call_api", url, failure, MessageGroupId=tenant, **options)
    return sum(2 if failure else 1 for _, failure in kinds)


def run_limited_tenants(deployment, client, queue):
    """Run 20 tenants on three workers at two tasks a second. Return the calls of each."""
    tenants, subscriptions = [f"shop-{number}" for number in range(20)], client.subscriptions()
    for name in ("w1", "w2", "w3"):
        deployment.start_worker(name, "--without-mingle", "--without-gossip")
    subscriptions.pause(queue)
    with counting_api() as (api_url, calls):
        # These tasks are in the priority steps before the queue has a limit.
        count = send_mixed_tasks(deployment, api_url, tenants, 10)
        subscriptions.edit(queue, fair=True, max_rate_per_key=2)
        count += send_mixed_tasks(deployment, api_url, tenants, 15)
        subscriptions.resume(queue)
        until(lambda: all(len(calls[one]) >= count for one in tenants), timeout_s=180)
    assert [len(calls[one]) for one in tenants] == [count] * len(tenants)
    return calls


def window_counts(calls):
    """Count a tenant's calls in the ten seconds from each call, if those end before the last one."""
    times = sorted(at_s for at_s, _ in calls)
    starts = [start_s for start_s in times if start_s + 10 <= times[-1]] or times[:1]
    return [sum(start_s <= at_s < start_s + 10 for at_s in times) for start_s in starts]
