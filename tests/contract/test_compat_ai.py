"""Legacy predictor routes, with models trained on a real node's load."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from tests.contract.predictor_calls import PATIENCE_S, await_predictor
from tests.support.api.tiers import Start
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sprawlctl import run_ctl

RESOURCES = ["cpu", "memory", "disk", "network", "message_rate", "utilization", "saturation"]
ERROR_FIELDS = ["error", "code", "status", "retryable", "outcome"]
SUCCESS = ["error", "success", *ERROR_FIELDS[1:]]
WAIT_S = 60


def test_overview_lists_endpoints_and_current_load(http: httpx.Client) -> None:
    reported = http.get("/ai").json()
    assert list(reported)[:3] == ["endpoints", "status", "current_metrics"]
    assert reported["endpoints"] == [
        "/ai/status",
        "/ai/predictions",
        "/ai/anomalies",
        "/ai/recommendations",
        "/ai/train",
        "/ai/thresholds",
    ]
    assert list(reported["status"]) == ["enabled", "models", "sample_rate"]
    assert list(reported["status"]["models"]) == RESOURCES
    assert (reported["status"]["enabled"], reported["status"]["sample_rate"]) == (True, "1s")
    assert list(reported["current_metrics"]) == [*RESOURCES, "timestamp"]
    assert 0 < reported["current_metrics"]["memory"] < 100


@pytest.mark.parametrize("resource", RESOURCES)
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_every_resource_is_forecast_for_an_hour(
    http: httpx.Client, resource: str, method: str
) -> None:
    def ask() -> httpx.Response:
        if method == "GET":
            return http.get("/ai/predictions", params={"resource": resource})
        return http.post("/ai/predictions", content=json.dumps({"resource": resource}))

    reported = await_predictor(ask)
    assert list(reported)[:9] == [
        "confidence",
        "prediction",
        "resource",
        "success",
        "horizon_seconds",
        "lower",
        "upper",
        "unit",
        "timestamp",
    ]
    assert (reported["resource"], reported["success"], reported["horizon_seconds"]) == (
        resource,
        True,
        3600,
    )
    assert 0 <= reported["lower"] <= reported["prediction"] <= reported["upper"]
    assert 0 < reported["confidence"] < 0.5
    # The selected model depends on the node's uptime.
    assert reported["model"]
    assert len(reported["steps"]) == 60
    assert reported["points"] >= 3
    if reported["unit"] == "percent":
        assert reported["upper"] <= 100
    assert http.get("/ai/status").json()["models"][resource] is True


def test_training_reports_its_input(http: httpx.Client) -> None:
    reported = await_predictor(lambda: http.post("/ai/train?resource=cpu,memory,message_rate"))
    assert list(reported) == ["success", "message", "results"]
    assert reported["message"] == "Training completed for cpu,memory,message_rate"
    assert [result["resource"] for result in reported["results"]] == [
        "cpu",
        "memory",
        "message_rate",
    ]
    assert all(result["success"] and result["points"] >= 3 for result in reported["results"])


@pytest.mark.parametrize(
    ("path", "body", "names"),
    [
        ("/ai/train", "", RESOURCES),
        ("/ai/train", '{"resource":"cpu","lookback":24,"extra":1}', ["cpu"]),
        ("/ai/train?resource=disk", '{"resource":"cpu"}', ["disk", "cpu"]),
        ("/ai/train", '{"resources":["network"]}', ["network"]),
    ],
)
def test_training_accepts_resources_in_query_and_body(
    http: httpx.Client, path: str, body: str, names: list[str]
) -> None:
    reported = await_predictor(lambda: http.post(path, content=body))
    assert [result["resource"] for result in reported["results"]] == names


@pytest.mark.parametrize(
    ("method", "path", "body", "expected"),
    [
        ("GET", "/ai/predictions", "", (400, "Missing resource parameter")),
        ("GET", "/ai/predictions?resource=gpu", "", (400, "unknown resource 'gpu'")),
        ("POST", "/ai/predictions", "{", (400, "Invalid request body")),
        ("POST", "/ai/train?resource=cpu,gpu", "", (400, "unknown resource 'gpu'")),
        ("POST", "/ai/train", '{"lookback":0}', (400, "lookback must be hours above 0")),
        ("POST", "/ai/train", '{"lookback":true}', (400, "lookback must be hours above 0")),
        ("POST", "/ai/train", '{"node_id":"N9"}', (404, "this is node")),
    ],
)
def test_errors_use_legacy_format(
    http: httpx.Client, method: str, path: str, body: str, expected: tuple[int, str]
) -> None:
    response = http.request(method, path, content=body)
    reported = response.json()
    assert list(reported)[: len(SUCCESS)] == SUCCESS
    assert (response.status_code, reported["success"], reported["outcome"]) == (
        expected[0],
        False,
        "none",
    )
    assert reported["error"].startswith(expected[1])


def test_recommendations_include_reason(http: httpx.Client) -> None:
    await_predictor(lambda: http.get("/ai/predictions?resource=cpu"))
    reported = await_predictor(lambda: http.get("/ai/recommendations"))
    assert list(reported)[:3] == ["node_id", "recommendations", "timestamp"]
    assert [row["resource"] for row in reported["recommendations"]] == [
        "cpu",
        "memory",
        "message_rate",
        "network",
    ]
    for row in reported["recommendations"]:
        assert list(row) == [
            "resource",
            "current_value",
            "predicted_value",
            "recommendation",
            "confidence",
            "timestamp",
            "reason",
        ]
        # A few seconds of history do not justify scaling.
        assert row["recommendation"] == "maintain"
        assert "confidence" in row["reason"]


def test_anomalies_are_a_list(own_http: httpx.Client) -> None:
    # A shared node may report anomalies after half an hour.
    for method in ("GET", "POST"):
        assert own_http.request(method, "/ai/anomalies").json()["anomalies"] == []


def test_cli_plots_next_hour(http: httpx.Client, node: NodeProcess) -> None:
    await_predictor(lambda: http.get("/ai/predictions?resource=cpu"))

    deadline = time.monotonic() + PATIENCE_S

    def ctl(*words: str) -> list[str]:
        while (ended := run_ctl("ai", *words, "-n", node.url)).returncode:
            # Retry, because the predictor may be short of CPU time.
            assert time.monotonic() < deadline, ended.stderr
        return ended.stdout.split("\n")

    head, *rows = ctl()
    assert head.split()[:4] == ["RESOURCE", "NOW", "NEXT_HOUR", "IN_AN_HOUR"]
    assert [row.split()[0] for row in rows if row] == RESOURCES
    assert all(len(row.split()[2]) == 20 for row in rows if row)
    reported = json.loads(ctl("-o", "json")[0])
    assert [row["resource"] for row in reported] == RESOURCES
    assert ctl("train", "cpu")[1].startswith("cpu ")
    assert len(ctl("advice")) == 6


def test_thresholds_allow_partial_update_and_use_both_casings(own_http: httpx.Client) -> None:
    reply = own_http.get("/ai/thresholds")
    assert reply.text.startswith('{"CPUScaleUpThreshold":80.0,"cpu_scale_up_threshold":80.0,')
    for path, method, body in (
        ("/ai/thresholds", "PUT", '{"CPUScaleUpThreshold":85}'),
        ("/api/v1/ai/thresholds", "POST", '{"mem_scale_up_threshold":88}'),
    ):
        response = own_http.request(method, path, content=body)
        assert response.text == (
            '{"message":"Thresholds updated successfully","status":"success"}\n'
        )
    snake = own_http.get("/api/v1/ai/thresholds").json()
    assert all(name.islower() for name in snake)
    assert (snake["cpu_scale_up_threshold"], snake["mem_scale_up_threshold"]) == (85, 88)
    assert (snake["mem_scale_down_threshold"], snake["last_config_source"]) == (30, "api")
    metrics = own_http.get("/metrics", headers={"Accept": "text/plain"}).text
    assert 'sprawl_threshold_values{threshold="cpu_scale_up_threshold"} 85.0' in metrics
    rejected = own_http.put(
        "/ai/thresholds", json={"cpu_scale_up_threshold": 101, "max_cpu_cores": 0}
    )
    assert rejected.status_code == 400
    assert len(rejected.json()["violations"]) == 2
    assert own_http.post("/ai/thresholds/reload").status_code == 404


def test_thresholds_file_overrides_environment(start: Start, tmp_path: Path) -> None:
    file = tmp_path / "thresholds.json"
    file.write_text('{"CPUScaleUpThreshold":77,"mem_scale_up_threshold":91,"nonsense":1}')
    node = start(SPRAWL_AI_CONFIG_FILE=str(file), SPRAWL_CPU_SCALE_UP_THRESHOLD="66")
    with httpx.Client(base_url=node.url, timeout=WAIT_S) as http:
        for path in ("/ai/thresholds", "/api/v1/ai/thresholds"):
            response = http.post(f"{path}/reload")
            assert response.text == (
                '{"message":"Threshold configuration reload triggered","status":"success"}\n'
            )
        reported = http.get("/api/v1/ai/thresholds").json()
        assert (reported["cpu_scale_up_threshold"], reported["mem_scale_up_threshold"]) == (77, 91)
        assert reported["last_config_source"] == "file"
        file.write_text('{"CPUScaleUpThreshold":10}')
        rejected = http.post("/ai/thresholds/reload")
        assert (rejected.status_code, rejected.json()["code"]) == (400, "invalid_member")
        assert http.get("/api/v1/ai/thresholds").json()["cpu_scale_up_threshold"] == 77


# Predictor disabled


@pytest.fixture(scope="module")
def off(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("off")
    with NodeProcess(folder / "data", folder / "log", {"SPRAWL_ENABLE_AI": "false"}) as node:
        node.start()
        yield node


def test_disabled_predictor_is_reported_without_fake_values(off: NodeProcess) -> None:
    with httpx.Client(base_url=off.url, timeout=WAIT_S) as http:
        assert http.get("/ai/status").text == (
            '{"enabled":false,"models":{"cpu":false,"memory":false,"disk":false,"network":false,'
            '"message_rate":false,"utilization":false,"saturation":false},"sample_rate":"1s"}\n'
        )
        assert http.get("/ai/anomalies").text == '{"anomalies":[],"enabled":false}\n'
        reported = http.get("/ai/recommendations").json()
        assert (reported["recommendations"], reported["enabled"]) == ([], False)
        for method, path in (
            ("GET", "/ai/predictions?resource=cpu"),
            ("POST", "/ai/train"),
            ("GET", "/ai/thresholds"),
            ("PUT", "/api/v1/ai/thresholds"),
            ("POST", "/ai/thresholds/reload"),
        ):
            response = http.request(method, path)
            assert (response.status_code, response.json()["code"]) == (501, "not_available")
            assert "SPRAWL_ENABLE_AI" in response.json()["error"]
        assert "SPRAWL_ENABLE_AI" in http.get("/v1/capacity").json()["detail"]
    assert psutil.Process(off.pid).children(recursive=True) == []


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("GET", "/ai/train", "POST"),
        ("POST", "/ai/status", "GET, HEAD"),
        ("POST", "/ai", "GET, HEAD"),
        ("DELETE", "/ai/thresholds", "GET, HEAD, POST, PUT"),
        ("GET", "/ai/thresholds/reload", "POST"),
    ],
)
def test_unsupported_method_returns_405_with_allow(
    http: httpx.Client, method: str, path: str, allow: str
) -> None:
    response = http.request(method, path)
    assert (response.status_code, response.headers["allow"]) == (405, allow)
    assert response.json()["code"] == "method_not_allowed"


def test_a_tiny_network_limit_gives_a_finite_capacity_estimate(own_http):
    own_http.put("/ai/thresholds", json={"max_network_mb": 5e-324}).raise_for_status()
    resources = own_http.get("/v1/capacity?growth=99").json()["resources"]
    (network,) = (one for one in resources if one["resource"] == "network")
    assert network["used_percent"]["value"] >= 0
