"""Events in the source and the target that a copier must survive without an operator."""

import json
import shutil
import signal
import time
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import httpx
import pytest
from confluent_kafka.admin import ConfigResource, ConfigSource

from tests.kafka.mirror.clusters import Mirror, Side, wait_for_copy, wait_for_log
from tests.support.api.job_history import HistoryQueue
from tests.support.kafka.deployment import deploy, result, unique
from tests.support.programs.child_process import wait_for
from tests.support.security.issuer import Issuer

pytestmark = [pytest.mark.long, pytest.mark.needs("kcat")]


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("source"), 1, defaultRetentionAge="7d") as deployment:
        yield deployment


@pytest.fixture
def source(primary):
    return Side(primary.address())


@pytest.fixture
def mirror(source, sprawl):
    return Mirror(source.address, [sprawl.nodes[0].url])


def status_of(deployment, topic):
    mirrors = deployment.get(f"/v1/mirrors?prefix={topic}")["mirrors"]
    return mirrors[0]["partitions"][0] if mirrors else {"state": None, "lag": None, "error": None}


def test_a_job_history_is_copied_and_stays_one(primary, source, mirror, sprawl):
    with httpx.Client(base_url=primary.nodes[0].url, timeout=60) as http:
        queue = HistoryQueue(http, unique("jobs"))
        queue.publish("job")
        queue.settle("ack", queue.pull())
        queue.records(1)
    with mirror.running("--topics", topic := f"{queue.name}.history"):
        wait_for_copy(source, Side(sprawl.address()), topic)
    for pattern, count in ((topic, 1), (f"{queue.name}.>", 0)):
        assert len(sprawl.get(f"/v1/topics/{pattern}/messages?from=earliest")["messages"]) == count


@pytest.mark.parametrize("nodes_count", [1, 4])
def test_a_standby_keeps_old_records_key_placement_and_times(
    tmp_path, primary, source, nodes_count
):
    path = f"/v1/topics/{(topic := unique('jobs'))}"
    primary.call("PUT", path, json={"partitions": 2, "retention": {"age_s": 3600}})
    source.produce(topic, [{"value": "old", "timestamp": 1000, "partition": 0}] * 100)

    def publish(**fields):
        body = json.dumps({"messages": [fields]})
        headers = {"Content-Type": "application/vnd.sprawl.messages+json"}
        assert (
            "offset"
            in primary.call(
                "POST", f"{path}/messages?partition=1", content=body, headers=headers
            ).text
        )

    publish(payload="delayed", delay_s=1800, headers={"a": "b"})
    publish(payload="expiring", ttl_s=7200)
    primary.call("PUT", path, json={"ttl_s": 9000, "partitioner": "xxh3"})
    publish(payload="default")
    with deploy(tmp_path, nodes_count) as standby:
        mirror, target = Mirror(source.address, [standby.nodes[0].url]), Side(standby.address())
        rows = {row["name"]: row for row in mirror.call("plan", "--topics", topic)}
        assert rows["subscriptions"]["action"] == "omit" and rows[topic]["note"] is None
        with mirror.running("--topics", topic):
            wait_for_copy(source, target, topic)
        assert {row["result"] for row in mirror.call("verify", "--topics", topic)} == {"equal"}
        mirror.promote(topic, "--force", "--yes")
        config = standby.get(path)["config"]
        assert (config["partitioner"], config["ttl_s"]) == ("xxh3", 9000)
        assert config.get("time_basis", "append") == "append"
        assert target.dump(topic) == source.dump(topic) and len(target.dump(topic)) == 103

        originals, copies = (
            one.get(f"{path}/messages?partition=1")["messages"] for one in (primary, standby)
        )

        def seconds(message, field):
            return datetime.fromisoformat(message[field]).timestamp()

        assert 0 <= seconds(copies[0], "at") - seconds(originals[0], "at") < 0.002
        assert copies[0]["headers"] == {"a": "b"} and copies[0]["ttl_s"] > 10**9
        assert 0 <= seconds(copies[1], "expires") - seconds(originals[1], "expires") < 2
        assert -1 < seconds(copies[2], "expires") - seconds(originals[2], "timestamp") - 9000 < 2
        standby.call(
            "PUT", "/v1/subscriptions/s", json={"topics": [topic], "from": "earliest"}
        ).raise_for_status()
        pulled = set()

        def has_due_jobs():
            response = standby.call(
                "POST", "/v1/subscriptions/s:pull", json={"max": 200, "wait_s": 1}
            )
            pulled.update(one["payload"] for one in response.raise_for_status().json()["messages"])
            return pulled >= {"old", "expiring", "default"}

        wait_for(has_due_jobs)
        assert "delayed" not in pulled


def test_the_lag_counts_the_records_behind_an_open_transaction(source, sprawl, mirror):
    transaction = source.begin(topic := source.create(unique("open")), [0])
    source.produce(topic, range(1000))
    with mirror.running("--topics", topic):
        wait_for(lambda: status_of(sprawl, topic)["lag"] == 1001)
        status = status_of(sprawl, topic)
        assert status["state"] == "copying" and "transaction" in status["note"]
        transaction.commit_transaction()
        wait_for(lambda: status_of(sprawl, topic)["state"] == "current")
    wait_for(lambda: status_of(sprawl, topic)["state"] != "current", "the comparison to expire")


def test_a_deleted_group_is_copied_again_but_not_a_promoted_topic(source, sprawl, target, mirror):
    source.produce(topic := source.create(unique("kept")), range(10))
    source.commit(group := unique("g"), topic, 4)
    with mirror.running("--topics", topic):
        for _ in range(2):
            wait_for(
                lambda: topic in target.topics() and target.committed(group, topic).offset == 4
            )
            sprawl.call("DELETE", f"/v1/consumer-groups/{group}").raise_for_status()
    sprawl.call("DELETE", f"/v1/consumer-groups/{group}")
    *_, row = mirror.call("verify", "--topics", topic, status=1)
    assert row["result"] == f"group {group} has no offset in the target, not 4"
    mirror.promote(topic)
    sprawl.call("DELETE", f"/v1/topics/{topic}").raise_for_status()
    sprawl.call("POST", f"/v1/topics/{topic}:purge", json={}).raise_for_status()
    with mirror.running("--topics", topic) as copier:
        wait_for_log(copier, "was promoted and then deleted")
    assert topic not in target.topics()
    assert mirror.call("plan", "--topics", topic)[0]["action"] == "skip"
    assert mirror.call("status", "--source", source.address, "--topics", topic) == []
    assert mirror.call("forget", topic) == [{"topic": topic, "status": "forgotten"}]
    assert mirror.call("plan", "--topics", topic)[0]["action"] == "copy"


def test_a_group_moves_topic_by_topic(source, target, mirror):
    prefix = unique("two")
    moved, waiting = (source.create(f"{prefix}-{name}") for name in "ab")
    for topic in (moved, waiting):
        source.produce(topic, range(10))
        source.commit(prefix, topic, 2)
    with mirror.running("--topics", f"{prefix}.*"):
        wait_for_copy(source, target, moved, waiting)
        mirror.promote(moved)
    source.commit(prefix, waiting, 7)
    with target.consumer(prefix) as member:
        member.subscribe([moved])
        wait_for(lambda: member.poll(0.1))
        mirror.promote(waiting)
    assert target.committed(prefix, waiting).offset == 7


def test_a_topic_that_is_recreated_between_two_passes_adds_nothing(
    primary, source, sprawl, target, mirror
):
    source.produce(topic := source.create(unique("reborn")), range(10))
    with mirror.running("--topics", topic, "--interval=20s") as copier:
        wait_for_copy(source, target, topic)
        copier.process.send_signal(signal.SIGSTOP)
        primary.recreate(topic)
        source.produce(topic, range(100, 150))
        copier.process.send_signal(signal.SIGCONT)
        wait_for(lambda: "delete the target's topic" in (status_of(sprawl, topic)["error"] or ""))
    assert target.watermarks(topic) == (0, 10)


def test_a_restarted_copier_notices_reused_offsets(tmp_path, sprawl, target):
    with deploy(tmp_path / "node", 1) as primary:
        node, source = primary.nodes[0], Side(primary.address())
        mirror = Mirror(source.address, [sprawl.nodes[0].url])
        source.produce(topic := source.create(unique("restored")), range(5))
        node.stop()
        shutil.copytree(node.settings["dataDir"], tmp_path / "snapshot")
        node.start()
        source.begin(topic, range(5, 10)).commit_transaction()
        with mirror.running():
            wait_for_copy(source, target, topic)
        node.stop()
        node.settings["dataDir"] = tmp_path / "snapshot"
        node.start()
        source.produce(topic, range(100, 120))
        with mirror.running() as copier:
            wait_for_log(copier, "offset 9 differs")
        assert "offset 9 differs" in mirror.promote(topic, status=1)
    assert target.watermarks(topic)[1] <= 11


def test_inherited_retention_stays_inherited_if_the_target_has_the_same_default(tmp_path, source):
    topic = source.create(unique("managed"), 1, {"segment.bytes": 1 << 25})
    with deploy(tmp_path, 1, defaultRetentionAge="7d") as sprawl:
        mirror, target = Mirror(source.address, [sprawl.nodes[0].url]), Side(sprawl.address())
        (row,) = [one for one in mirror.call("plan", "--topics", topic) if one["kind"] == "config"]
        assert row["name"] == "retention.ms=604800000" and "Terraform" in row["note"]
        with mirror.running("--topics", topic):
            wait_for_copy(source, target, topic)
        configs = result(target.admin.describe_configs([ConfigResource("topic", topic)]))
    own = {
        name
        for name, one in configs.items()
        if one.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value
    }
    assert own == {"segment.bytes"} and configs["retention.ms"].value == "604800000"


def test_the_http_port_is_named_as_the_cause(primary, sprawl):
    mirror = Mirror(primary.nodes[0].url.removeprefix("http://"), [sprawl.nodes[0].url])
    assert "this is an HTTP port" in mirror.call("plan", status=1)


def test_a_source_with_oauth_client_credentials(tmp_path, sprawl):
    # librdkafka, which reads the records, accepts only a JWT in a response of type JSON.
    issuer = Issuer()
    token = issuer.sign(sub="root", exp=int(time.time()) + 600)
    (auth := tmp_path / "auth").write_text("jwt sub=root admin\n")
    (jwks := tmp_path / "jwks").write_bytes(issuer.jwks())
    jwt = {"jwtIssuer": issuer.url, "jwtAudience": "sprawl", "jwtJwks": jwks}

    class TokenEndpoint(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(
                200 if self.headers["Authorization"] == "Basic aWQ6cmlnaHQ=" else 401
            )
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps({"access_token": token}).encode())

    with (
        HTTPServer(("127.0.0.1", 0), TokenEndpoint) as server,
        deploy(tmp_path, 1, authFile=auth, **jwt) as primary,
    ):
        Thread(target=server.serve_forever, daemon=True).start()
        primary.call("PUT", "/v1/topics/secret", headers={"Authorization": f"Bearer {token}"})
        mirror = Mirror(path := tmp_path / "source.properties", [sprawl.nodes[0].url])
        properties = (
            f"bootstrap.servers={primary.address()}\nsecurity.protocol=SASL_PLAINTEXT\n"
            f"sasl.oauthbearer.token.endpoint.url=http://127.0.0.1:{server.server_port}/\n"
            "sasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.client.id=id\nsasl.oauthbearer.client.secret="
        )
        path.write_text(f"{properties}right")
        assert mirror.call("plan")[0]["name"] == "secret"
        path.write_text(f"{properties}wrong")
        assert "token endpoint responded with 401" in mirror.call("plan", status=4)
        path.write_text(f"bootstrap.servers={primary.address()}")
        assert "set security.protocol and sasl.mechanism" in mirror.call("plan", status=None)
        server.shutdown()
