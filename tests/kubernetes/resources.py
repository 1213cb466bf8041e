"""Handles for the custom resources that tests create."""

import base64
import itertools
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from sprawl.operator.observer import is_ready
from tests.kubernetes.control_plane import wait_for

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/sprawl"
CORE = "/api/v1/namespaces/default"
CUSTOM = "/apis/sprawl.io/v1alpha1/namespaces/default"


class Resource:
    def __init__(self, plane, kind, name, /, **spec):
        self.plane, self.name = plane, name
        collection = f"{CUSTOM}/{kind.lower()}s"
        self.path = f"{collection}/{name}"
        body = {
            "apiVersion": "sprawl.io/v1alpha1",
            "kind": kind,
            "metadata": {"name": name},
            "spec": spec,
        }
        self.spec = plane.request("POST", collection, body)["spec"]

    def get(self):
        return self.plane.request("GET", self.path)

    def change(self, **spec):
        self.plane.request("PATCH", self.path, {"spec": spec})

    def delete(self):
        self.plane.request("DELETE", self.path)
        wait_for(lambda: self.get() is None, self.summary)

    def summary(self):
        """Return the Ready condition of the current generation as text."""
        resource = self.get()
        return "".join(
            f"{c['reason']}: {c['message']}"
            for c in resource.get("status", {}).get("conditions", [])
            if c["type"] == "Ready"
            and c["observedGeneration"] == resource["metadata"]["generation"]
        )

    def wait(self, text="Reconciled"):
        wait_for(lambda: text in self.summary(), self.summary)
        return self

    def events(self):
        selector = f"involvedObject.uid={self.get()['metadata']['uid']}"
        events = self.plane.request("GET", f"{CORE}/events?fieldSelector={selector}")["items"]
        return [event["reason"] for event in events]

    def wait_passes(self, count):
        """Wait for ``count`` whole reconcile passes, and return the operator's requests meanwhile."""
        start = len(self.plane.operator_requests())
        wait_for(
            lambda: self.plane.operator_requests()[start:].count(("get", self.path, 200)) > count
        )
        return self.plane.operator_requests()[start:]


class Cluster(Resource):
    def owned(self, plural):
        path = f"{CORE}/{plural}?labelSelector=sprawl.io/cluster={self.name}"
        return self.plane.request("GET", path)["items"]

    def pod_uids(self):
        return {pod["metadata"]["uid"] for pod in self.owned("pods")}

    def ready_addresses(self):
        return [pod["status"]["podIP"] for pod in self.owned("pods") if is_ready(pod)]

    def secret(self, role="admin"):
        data = self.plane.request("GET", f"{CORE}/secrets/{self.name}-{role}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def request(self, method, path, *, token=None, host=None, port="http", **options):
        """Send a request to a ready pod, with the URL, CA and token of the admin Secret."""
        admin = self.secret()
        url = httpx.URL(admin["url"] + path)
        token = token or admin.get("token")
        headers = options.pop("headers", {"Authorization": f"Bearer {token}"} if token else {})
        context = ssl.create_default_context(cadata=admin.get("ca.crt"))
        with httpx.Client(verify=context, trust_env=False, timeout=30) as client:
            return client.request(
                method,
                url.copy_with(
                    host=wait_for(self.ready_addresses)[0], port=self.spec["ports"].get(port, port)
                ),
                headers=headers,
                extensions={"sni_hostname": host or url.host},
                **options,
            )

    def call(self, method, path, **options):
        response = self.request(method, path, **options)
        assert response.is_success, response.text
        return response.json() if response.content else None

    def member_ids(self):
        return {member["node_id"] for member in self.call("GET", "/v1/cluster")["members"]}

    def read(self, topic):
        payloads, position = [], "earliest"
        while True:
            page = self.call("GET", f"/v1/topics/{topic}/messages", params={"from": position})
            payloads += [message["payload"] for message in page["messages"]]
            position = f"cursor:{page['cursor']}"
            if page["up_to_date"]:
                return payloads

    @contextmanager
    def publishing(self):
        """Publish throughout the block, then check that every acknowledged message is readable.

        Yields a list that collects samples of the number of ready pods.
        """
        acknowledged, ready_counts, stop = set(), [], threading.Event()

        def publish():
            numbers = map(str, itertools.count())
            while not stop.wait(0.1):
                number = next(numbers)
                ready_counts.append(len(self.ready_addresses()))
                with suppress(httpx.TransportError):
                    response = self.request(
                        "POST",
                        "/v1/topics/load/messages",
                        content=number,
                        params={"partition": int(number) % 16},
                    )
                    if response.status_code == 201:
                        acknowledged.add(number)

        self.call("PUT", "/v1/topics/load", json={"partitions": 16})
        with ThreadPoolExecutor(1) as pool:
            publisher = pool.submit(publish)
            try:
                wait_for(lambda: acknowledged or publisher.done())
                yield ready_counts
                count = len(acknowledged)
                wait_for(lambda: len(acknowledged) > count or publisher.done())
            finally:
                stop.set()
            publisher.result()
        lost = acknowledged - set(self.read("load"))
        assert not lost, f"lost {len(lost)} of {len(acknowledged)}: {sorted(lost, key=int)}"
