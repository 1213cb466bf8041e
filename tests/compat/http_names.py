"""List the routes, parameters, JSON fields, metrics and Kafka API versions that a running node exposes."""

import re

import httpx
from kio.index import load_request_schema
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
    "/v1/topics/t /v1/topics/t/messages /v1/subscriptions/s /v1/node /v1/cluster?load=true "
    "/v1/slots?load=true /v1/tiers /v1/whoami /topics /topics/t /consumer-groups "
    "/consumer-groups/g /offsets/t/g /health?detailed=true /ready?detailed=true "
    "/status?detailed=true /metrics /store /store/tiers /dht /ai /ai/thresholds /ai/anomalies"
)
_API_VERSIONS = 18


def start_sampled_node(nodes, root=None):
    """Start an empty node with the cloud tier and the Kafka listener."""
    node = nodes.make("n0")
    node.settings.update(settings_of(node.log.with_name("objects")))
    node.settings["SPRAWL_KAFKA_PORT"] = str(free_port())
    node.root = root or node.root
    node.start()
    return node


def kafka_names(node):
    """Yield one line for each version of each Kafka API."""
    with Wire(int(node.settings["SPRAWL_KAFKA_PORT"])) as wire:
        for api in wire.call(_API_VERSIONS, 0, {}).api_keys:
            schema = load_request_schema(api.api_key, api.max_version)
            name = schema.__name__.removesuffix("Request")
            for version in range(api.min_version, api.max_version + 1):
                yield f"kafka `{name}` version {version}"


def _fields(value, path):
    if isinstance(value, dict):
        for key, child in value.items():
            yield f"{path}.`{key}`"
            yield from _fields(child, f"{path}.`{key}`")
    elif isinstance(value, list):
        for child in value:
            yield from _fields(child, f"{path}[]")


def _properties(schema, path):
    """Yield a schema's own fields. A schema that it refers to is listed by itself."""
    for name, child in schema.get("properties", {}).items():
        yield f"{path}.`{name}`"
        yield from _properties(child, f"{path}.`{name}`")
    for value in schema.get("enum", ()):
        yield f"{path} = `{value}`"
    for keyword in ("anyOf", "oneOf", "allOf"):
        for child in schema.get(keyword, ()):
            yield from _properties(child, path)
    if "items" in schema:
        yield from _properties(schema["items"], f"{path}[]")


def http_names(node):
    """Yield one line per name. The node must be empty."""
    document = call(node, "GET", "/openapi.json")
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"route `{method.upper()} {path}`"
            yield route
            for parameter in operation.get("parameters", ()):
                if parameter["in"] != "path":
                    yield f"{route} {parameter['in']} `{parameter['name']}`"
    for name, schema in document["components"]["schemas"].items():
        yield from _properties(schema, f"schema {name}")
    for method, path, body in (*_REQUESTS, *(("GET", path, None) for path in _READS.split())):
        response = call(node, method, path, body, headers={"Accept": "application/json"})
        yield from _fields(response, f"field {method} {path} ")
    metrics = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60)
    for family in text_string_to_metric_families(metrics.text):
        for sample in family.samples:
            yield from (f"metric `{sample.name}` label `{label}`" for label in sample.labels)
    # The generated reference also has the metrics that a single idle node does not report.
    reference = (node.root / "docs/reference/metrics.md").read_text()
    for name, kind in re.findall(r"^\| (`[^`]+`) \| (\w+) ", reference, re.MULTILINE):
        yield f"metric {name} {kind}"
