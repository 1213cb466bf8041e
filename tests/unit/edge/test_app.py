"""Routing and error handling common to all endpoints."""

import dataclasses

import httpx
import orjson
import pytest
from msgspec import Struct

from sprawl._native import Engine
from sprawl.broker.effects.model import Effects
from sprawl.broker.operations.requests.topics import DeleteTopic
from sprawl.common.api_types import Limit
from sprawl.edge.app import Application, build_app
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.request import derivation
from sprawl.edge.request.call import Changed, Context
from sprawl.edge.request.endpoint import Endpoint
from sprawl.edge.request.problems import error_response
from sprawl.errors import Closed, LinkBroken, SprawlError, Timeout
from tests.support.fakes.application_transport import ApplicationTransport
from tests.support.fakes.plain_node import PlainView


def filled(endpoint: Endpoint) -> str:
    names = {"{topic}": "t", "{id}": "x", "{group}": "g", "{name}": "n"}
    path = endpoint.path
    for template, value in names.items():
        path = path.replace(template, value)
    return path


def test_every_endpoint_has_its_own_method_and_path() -> None:
    assert len({(e.method, e.path) for e in ENDPOINTS}) == len(ENDPOINTS)
    assert len({e.name for e in ENDPOINTS}) == len(ENDPOINTS)


def test_only_native_endpoints_have_no_handler() -> None:
    assert all((e.handler is None) == (e.implementation == "native") for e in ENDPOINTS)


@pytest.mark.parametrize(
    ("raised", "status", "outcome"),
    [(Timeout, 504, "unknown"), (LinkBroken, 500, "unknown"), (Closed, 503, "none")],
)
def test_internal_errors_map_to_an_http_status(
    raised: type[SprawlError], status: int, outcome: str
) -> None:
    response = error_response(raised("why"), "problem", instance="/v1/x", request_id="1")
    body = orjson.loads(response.body)
    assert response.status_code == body["status"] == status
    assert (body["detail"], body["outcome"]) == ("why", outcome)


async def test_unknown_path_under_v1_is_a_problem(client: httpx.AsyncClient) -> None:
    response = await client.get("/v1/nothing")
    assert response.status_code == 404
    assert list(response.json()) == [
        "type",
        "title",
        "status",
        "detail",
        "instance",
        "code",
        "retryable",
        "outcome",
        "request_id",
    ]


async def test_unknown_path_outside_v1_uses_the_legacy_error_format(
    client: httpx.AsyncClient,
) -> None:
    response = await client.get("/nothing")
    assert response.status_code == 404
    assert list(response.json()) == ["error", "code", "status", "retryable", "outcome"]
    assert response.headers["content-type"] == "application/json"


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("PATCH", "/v1/topics/t", "DELETE, GET, HEAD, PUT"),
        ("PUT", "/v1/topics/t/messages", "GET, HEAD, POST"),
        ("GET", "/publish", "POST"),
        ("GET", "/v1/topics/t:undelete", "POST"),
        ("POST", "/health", "GET, HEAD"),
    ],
)
async def test_wrong_method_returns_405_with_allow(
    client: httpx.AsyncClient, method: str, path: str, allow: str
) -> None:
    response = await client.request(method, path)
    assert response.status_code == 405
    assert response.headers["allow"] == allow
    assert response.json()["code"] == "method_not_allowed"


async def test_head_has_the_headers_of_get(client: httpx.AsyncClient) -> None:
    got, head = await client.get("/status"), await client.head("/status")
    assert head.status_code == 200
    assert head.headers["content-length"] == got.headers["content-length"]


async def test_trailing_slash_is_accepted_on_legacy_routes_only(
    client: httpx.AsyncClient,
) -> None:
    assert (await client.get("/status/")).status_code == 200
    assert (await client.get("/v1/node/")).status_code == 404


@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "http://evil.example"},
        {"origin": "null"},
        {"origin": "http://localhost:9999"},
        {"sec-fetch-site": "cross-site"},
    ],
)
async def test_cross_origin_mutation_is_403(
    client: httpx.AsyncClient, engine: Engine, headers: dict[str, str]
) -> None:
    response = await client.put("/v1/topics/t", headers=headers)
    assert response.status_code == 403
    assert response.json()["code"] == "foreign_origin"
    assert engine.topics.get("t") is None
    assert (await client.get("/v1/topics", headers=headers)).status_code == 200


async def test_same_origin_mutation_succeeds(client: httpx.AsyncClient) -> None:
    headers = {"origin": "http://localhost:8080", "sec-fetch-site": "same-origin"}
    assert (await client.put("/v1/topics/t", headers=headers)).status_code == 201


async def test_oversized_body_is_413(client: httpx.AsyncClient) -> None:
    response = await client.post("/subscribe", content=b" " * (1024 * 1024 + 1))
    assert response.status_code == 413
    assert response.json()["code"] == "too_large"


async def test_handler_exception_is_500_with_unknown_outcome(
    client: httpx.AsyncClient, view: PlainView, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken() -> None:
        raise RuntimeError("secret")

    monkeypatch.setattr(view, "clock_state", broken)
    response = await client.get("/v1/node")
    assert response.status_code == 500
    assert response.json()["outcome"] == "unknown"
    assert "secret" not in response.text


async def test_health_port_has_health_ready_and_metrics_only(context: Context) -> None:
    app = build_app(dataclasses.replace(context, is_health_port=True))
    transport = ApplicationTransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        served = {e.path for e in ENDPOINTS if (await http.get(filled(e))).status_code == 200}
        assert served == {"/health", "/healthz", "/ready", "/metrics"}
        metrics = await http.get("/metrics")
        assert metrics.headers["content-type"].startswith("text/plain")


def test_an_input_that_a_request_may_omit_needs_a_default() -> None:
    def list_things(call, kind: str, limit: Limit) -> None: ...

    with pytest.raises(TypeError, match="input limit"):
        derivation.endpoint("GET /v1/things/{kind}", permission="admin")(list_things)


async def test_a_change_has_the_response_that_its_return_type_declares(
    client: httpx.AsyncClient, context: Context
) -> None:
    class Total(Struct):
        count: int

    @derivation.endpoint("POST /v1/things", permission="admin")
    def count_things(call) -> Changed[Total]:
        return Changed(Effects(), Total(1))

    @derivation.endpoint("DELETE /v1/things/{name}", permission="admin")
    async def delete_thing(call, name: str) -> Changed[None]:
        return await call.change(DeleteTopic(name))

    await client.put("/v1/topics/t")
    app = Application(context, [count_things, delete_thing])
    transport = ApplicationTransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        assert (await http.delete("/v1/things/t")).status_code == 204
        counted = await http.post("/v1/things")
    assert counted.json() == {"count": 1, "dry_run": False, "effects": []}
