"""List the routes, parameters, JSON fields, metrics and Kafka API versions that a running node exposes."""

import re

import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.compat.cases import call
from tests.support.cloud.queries import settings_of
from tests.support.kafka.wire import Wire
from tests.support.ports import free_port

# The OpenAPI document does not describe every field, so real responses are sampled too.
_REQUESTS = (
    ("PUT", "/v1/topics/t", {}),
    ("PUT", "/v1/subscriptions/s", {"topics": ["t"]}),
    ("POST", "/v1/topics/t/messages", "text"),
    ("POST", "/publish", {"topic": "t", "payload": "text"}),
    ("POST", "/v1/subscriptions/s:pull", {"max": 1, "wait_s": 30}),
    ("POST", "/subscribe", {"topic": "t", "id": "legacy"}),
    ("POST", "/consumer-groups", {"group_id": "g", "topic": "t", "members": ["a"]}),
    ("POST", "/offsets", {"group_id": "g", "topic": "t", "offset": 1}),
)
_READS = (
    "/v1/topics /v1/topics/t /v1/topics/t/messages /v1/subscriptions /v1/subscriptions/s /v1/node "
    "/v1/cluster /v1/slots /v1/tiers /topics /topics/t /consumer-groups /offsets/t/g /health "
    "/ready /status /metrics /store /store/tiers /dht /ai/thresholds /v1/cluster?load=true "
    "/v1/slots?load=true /health?detailed=true /ready?detailed=true /status?detailed=true "
    "/consumer-groups/g /ai /ai/anomalies"
)
# Routes that 0.1.0 does not have.
_LATER_READS = "/v1/consumer-groups /v1/whoami /v1/subscriptions/s/dead-letters"
# Routes that 0.3.0 added.
_JOB_REQUESTS = (
    ("POST", "/v1/transactions", {"messages": [{"topic": "t", "payload": "text"}]}),
    ("GET", "/v1/transactions", None),
    ("PUT", "/v1/schedules/yearly", {"topic": "t", "cron": "@yearly", "payload": "text"}),
    ("GET", "/v1/schedules/yearly", None),
    ("GET", "/v1/schedules", None),
)
# Routes that 0.4.0 added.
_QUEUE_READS = "/v1/subscriptions/s/workers /v1/subscriptions/s/messages /v1/cluster/moves"
# Routes that 0.5.0 added.
_MIRROR_REQUESTS = (
    ("PUT", "/v1/topics/m", {"mirror": {"cluster_id": "east", "topic_id": "m"}}),
    ("GET", "/v1/mirrors", None),
    ("POST", "/v1/topics/m:promote", None),
    ("PATCH", "/v1/subscriptions/s", {"max_attempts": 3}),
    ("GET", "/v1/group-diagnoses", None),
)
_API_VERSIONS = 18


def start_sampled_node(nodes, version, root=None):
    """Start an empty node with the optional parts of a release turned on."""
    node = nodes.make("n0")
    if version != "0.1.0":
        node.settings.update(settings_of(node.log.with_name("objects")))
        node.settings["SPRAWL_KAFKA_PORT"] = str(free_port())
    node.root = root or node.root
    node.start()
    return node


def kafka_names(node):
    """Yield one line for each version of each Kafka API."""
    with Wire(int(node.settings["SPRAWL_KAFKA_PORT"])) as wire:
        for api in wire.call(_API_VERSIONS, 0, {}).api_keys:
            for version in range(api.min_version, api.max_version + 1):
                yield f"api {api.api_key} version {version}"


def _fields(value, path):
    if isinstance(value, dict):
        for key, child in value.items():
            yield f"{path}.{key}"
            yield from _fields(child, f"{path}.{key}")
    elif isinstance(value, list):
        for child in value:
            yield from _fields(child, f"{path}[]")


def _properties(schemas, schema, path):
    if "$ref" in schema:
        yield from _properties(schemas, schemas[schema["$ref"].rpartition("/")[2]], path)
    for name, child in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _properties(schemas, child, f"{path}.{name}")
    for value in schema.get("enum", ()):
        yield f"{path} = {value}"
    for keyword in ("anyOf", "oneOf", "allOf"):
        for child in schema.get(keyword, ()):
            yield from _properties(schemas, child, path)
    if "items" in schema:
        yield from _properties(schemas, schema["items"], f"{path}[]")


def http_names(node, version):
    """Yield one line per name. The node must be empty."""
    document = call(node, "GET", "/openapi.json")
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"route {method.upper()} {path}"
            yield route
            for parameter in operation.get("parameters", ()):
                yield f"{route} {parameter['in']} {parameter['name']}"
    schemas = document["components"]["schemas"]
    for name, schema in schemas.items():
        yield from _properties(schemas, schema, f"schema {name}")
    reads = _READS if version == "0.1.0" else f"{_READS} {_LATER_READS}"
    requests = [*_REQUESTS, *(("GET", path, None) for path in reads.split())]
    if version not in ("0.1.0", "0.2.0"):
        requests += _JOB_REQUESTS
    if version not in ("0.1.0", "0.2.0", "0.3.0"):
        requests += (("GET", path, None) for path in _QUEUE_READS.split())
    if version not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0"):
        requests += _MIRROR_REQUESTS
    for method, path, body in requests:
        response = call(node, method, path, body, headers={"Accept": "application/json"})
        yield from _fields(response, f"field {method} {path} ")
    metrics = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60)
    for family in text_string_to_metric_families(metrics.text):
        yield f"metric {family.name} {family.type}"
        for sample in family.samples:
            yield from (f"metric {family.name} label {label}" for label in sample.labels)
    if version != "0.1.0":
        # The generated reference also has the metrics that a single idle node does not report.
        reference = (node.root / "docs/reference/metrics.md").read_text()
        for name, kind in re.findall(r"^\| `(sprawl_[^`]+)` \| (\w+) ", reference, re.MULTILINE):
            yield f"documented metric {name} {kind}"
