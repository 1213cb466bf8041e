"""Kafka's quota APIs, ``kafka-configs``, and the manual's OpenTofu recipe."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support import needs
from tests.support.kafka.apache import run_tool
from tests.support.kafka.deployment import eventually
from tests.support.kafka.teams import Team, logged_in, sasl_config

DESCRIBE, ALTER = 48, 49
EXACT, DEFAULT, ANY = range(3)
RECIPE = Path(__file__).parents[3] / "docs/reference/kafka-ecosystem.md"


@pytest.fixture
def wire(sprawl):
    with logged_in(sprawl.nodes[-1], sprawl.token) as connection:
        yield connection


def alter(wire, name, kind="user", validate_only=False, **rates):
    ops = [{"key": key, "value": rate or 0, "remove": rate is None} for key, rate in rates.items()]
    entry = {"entity": [{"entity_type": kind, "entity_name": name}], "ops": ops}
    (result,) = wire.call(ALTER, 1, {"entries": [entry], "validate_only": validate_only}).entries
    return result.error_code


def describe(wire, match_type, name=None, kind="user"):
    component = {"entity_type": kind, "match_type": match_type, "match": name}
    response = wire.call(DESCRIBE, 1, {"components": [component], "strict": True})
    return response.error_code or {
        one.entity[0].entity_name: {it.key: it.value for it in one.values}
        for one in response.entries
    }


def test_a_users_quota_overrides_the_default(sprawl, wire):
    team = Team(sprawl)
    own, default = {"consumer_byte_rate": 2**40}, {"consumer_byte_rate": 7, "producer_byte_rate": 8}

    def rates():
        quotas = team.whoami()["quotas"]
        return quotas["read_bytes_per_s"], quotas["publish_bytes_per_s"]

    assert alter(wire, team.name, validate_only=True, **own) == 0
    assert describe(wire, ANY) == {}
    assert alter(wire, team.name, **own) == alter(wire, None, **default) == 0
    assert describe(wire, EXACT, team.name) == {team.name: own}
    assert describe(wire, DEFAULT) == {None: default}
    assert describe(wire, ANY) == {team.name: own, None: default}
    assert describe(wire, ANY, kind="client-id") == describe(wire, EXACT, "*") == {}
    eventually(lambda: rates() == (2**40, 8))
    assert not any(sprawl.get("/v1/whoami")["quotas"].values())
    assert alter(wire, team.name, consumer_byte_rate=None) == 0
    eventually(lambda: rates() == (7, 8))
    assert alter(wire, None, **dict.fromkeys(default)) == 0
    eventually(lambda: rates() == (0, 0))
    assert "alter_quotas" in sprawl.nodes[-1].log


def test_invalid_and_unauthorized_requests_change_nothing(sprawl, wire):
    codes = {
        *(alter(wire, "a", consumer_byte_rate=rate) for rate in (0, -1, 1.5, 1e30)),
        *(alter(wire, name, consumer_byte_rate=1) for name in ("", "*", "ops")),
        alter(wire, "a", consumer_byte_rate=1, request_percentage=5),
        alter(wire, "a", "client-id", consumer_byte_rate=1),
        describe(wire, EXACT),
        describe(wire, 9),
    }
    assert codes == {ErrorCode.invalid_request}
    with logged_in(sprawl.nodes[0], Team(sprawl).token) as other:
        codes = {alter(other, "a", consumer_byte_rate=1), describe(other, ANY)}
        assert codes == {ErrorCode.cluster_authorization_failed}
    assert (
        sprawl.call("PATCH", "/v1/users/*", json={"quotas": {"partitions": 1}}).status_code == 400
    )
    assert describe(wire, ANY) == {}


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
def test_kafka_configs(sprawl, wire, tmp_path):
    (properties := tmp_path / "admin.properties").write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n"
        "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required "
        f'username="token" password="{sprawl.token}";\n'
    )

    def configs(arguments):
        connection = "--bootstrap-server", sprawl.address(), "--command-config", properties
        return run_tool("configs", *connection, *arguments.split()).stdout

    configs("--alter --user alice --add-config consumer_byte_rate=2048")
    assert alter(wire, None, producer_byte_rate=4096) == 0
    listed = configs("--describe --entity-type users")
    assert "user-principal 'alice' are consumer_byte_rate=2048.0" in listed
    assert "default user-principal are producer_byte_rate=4096.0" in listed
    configs("--alter --user-defaults --delete-config producer_byte_rate")
    assert alter(wire, "alice", consumer_byte_rate=None) == 0
    assert describe(wire, ANY) == {}


@pytest.mark.long
@pytest.mark.needs("opentofu")
def test_opentofu_applies_changes_and_destroys_the_recipe(sprawl, tmp_path):
    (recipe,) = re.findall(r"```hcl\n(.*?)```", RECIPE.read_text(), re.DOTALL)
    recipe = recipe.replace("localhost:9092", sprawl.address())
    installed = needs.opentofu()
    variables = {"TF_VAR_admin_token": sprawl.token, "TF_INPUT": "0", "TF_CLI_ARGS": "-no-color"}

    def tofu(*arguments):
        result = subprocess.run(
            [f"{installed}/bin/tofu", *arguments],
            cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip
        assert result.returncode == 0, result.stdout + result.stderr

    def apply(text, password):
        """Apply a configuration, check that the next plan is empty, and consume as the user."""
        (tmp_path / "main.tf").write_text(text)
        variables["TF_VAR_billing_password"] = password
        tofu("apply", "-auto-approve")
        tofu("plan", "-detailed-exitcode")
        login = sasl_config(password) | {
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": "billing",
        }
        body = {"headers": {"Sprawl-Key": "k"}, "content": "paid"}
        sprawl.call("POST", "/v1/topics/billing.invoices/messages", **body).raise_for_status()
        member = sprawl.member("billing.report", "billing.invoices", **login)
        eventually(lambda: "paid" in member.values, member)
        member.consumer.close()
        return sprawl.get("/v1/topics/billing.invoices")["config"], sprawl.get("/v1/users/billing")

    (tmp_path / "main.tf").write_text(recipe)
    tofu("init", f"-plugin-dir={installed}/providers")
    topic, user = apply(recipe, "the first password")
    assert (topic["cleanup_policy"], topic["replicas"]) == ("compact", min(len(sprawl.nodes), 3))
    assert user["quotas"]["read_bytes_per_s"] == 10_000_000
    for old, new in {
        '"compact"': '"delete"',
        "= 3": "= 4",
        "factor = 1": f"factor = {min(len(sprawl.nodes), 2)}",
        '"All"': '"Read"',
        "10000000": "5000000",
    }.items():
        assert recipe.count(old) == 1
        recipe = recipe.replace(old, new)
    topic, user = apply(recipe, "the second password")
    assert (topic["partitions"], topic["retention"]["age_s"]) == (4, 7 * 86_400)
    assert user["quotas"]["read_bytes_per_s"] == 5_000_000
    assert [one["operation"] for one in user["acls"]] == ["read", "read"]
    tofu("destroy", "-auto-approve")
    for path in ("/v1/topics/billing.invoices", "/v1/users/billing"):
        assert sprawl.call("GET", path).status_code == 404
