"""An ACL allows no more over HTTP than it would in Kafka."""

import json
import socket
from urllib.parse import urlsplit

import httpx
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from sprawl.client.sync import Client
from tests.support.api.imports import IMPORT, SOURCE, import_body, record
from tests.support.polling import until

NDJSON = {"Content-Type": "application/x-ndjson"}


def topic_socket(user, node):
    url = f"{node.url.replace('http', 'ws')}/v1/topics/{user.name}/messages"
    return connect(url, additional_headers=user.headers, proxy=None)


def test_write_and_read_do_not_create_a_topic(secured):
    user = secured.user("allow write topic @*", "allow read topic @", "allow all group @")
    name, path = user.name, f"/v1/topics/{user.name}/messages"
    assert user.status("POST", path, a=1) == 404
    assert user.status("POST", "/publish", topic=name, payload="x") == 404
    assert user.status("POST", "/subscribe", topic=name, id=name) == 404
    assert user.status("POST", "/v1/transactions", messages=[{"topic": name, "json": 1}]) == 404
    with httpx.Client(headers=user.headers, timeout=60) as http:
        for node in secured.nodes:
            for headers in ({}, NDJSON):
                response = http.post(
                    node.url + path, content=iter([b'{"json":1}\n']), headers=headers
                )
                assert "needs a Create ACL" in response.text
    assert user.request("PUT", "/v1/schedules/@", topic=name, every_s=1, json=1).is_success
    until(lambda: "does not exist" in user.request("GET", "/v1/schedules/@").text)
    assert user.request("DELETE", "/v1/schedules/@").is_success
    assert user.status("GET", "/v1/topics/@") == 404
    user.grant("allow create topic @")
    assert user.request("POST", path, a=1).is_success
    assert user.request(
        "POST", "/v1/transactions", messages=[{"topic": name, "json": 1}]
    ).is_success


def test_an_open_publish_does_not_recreate_a_deleted_topic(secured):
    user = secured.user("allow write topic @")
    path, url = f"/v1/topics/{user.name}", urlsplit(secured.nodes[0].url)
    secured.call("PUT", path)
    fields = user.headers | NDJSON | {"Host": "h", "Transfer-Encoding": "chunked"}
    head = f"POST {path}/messages HTTP/1.1\r\n" + "".join(
        f"{k}: {v}\r\n" for k, v in fields.items()
    )
    chunk = b'b\r\n{"json":1}\n\r\n'
    with (
        socket.create_connection((url.hostname, url.port), 60) as stream,
        stream.makefile("rb") as lines,
    ):
        stream.sendall(head.encode() + b"\r\n" + chunk)
        assert any(b'"offset"' in line for line in lines)
        assert secured.admin.request(secured.nodes[0], "DELETE", path).is_success
        stream.sendall(chunk)
        assert b"topic_not_found" in next(line for line in lines if line.startswith(b"{"))
    assert user.status("GET", path) == 404


@pytest.mark.parametrize("operation", ["create", "alter", "alter_configs", "delete"])
def test_each_part_of_manage_allows_only_its_own_changes(secured, operation):
    user = secured.user(f"allow {operation} topic @*")
    secured.call("PUT", f"/v1/topics/{user.name}")
    for needed, method, suffix, body in (
        ("create", "PUT", "-new", {"partitions": 2}),
        ("alter", "PUT", "", {"partitions": 2}),
        ("alter_configs", "PUT", "", {"dedup_window_s": 5}),
        ("both", "PUT", "", {"partitions": 2, "dedup_window_s": 5}),
        ("delete", "POST", ":purge", {}),
        ("delete", "DELETE", "", {}),
        ("all", "POST", ":undelete", {}),
    ):
        response = user.request(method, f"/v1/topics/@{suffix}", **body)
        assert response.is_success if needed == operation else response.status_code == 403, needed


def test_settings_need_describe_configs(secured):
    user = secured.user("allow write topic @")
    secured.call("PUT", f"/v1/topics/{user.name}", partitions=2)
    assert "retention" not in user.request("GET", "/v1/topics/@").json()["config"]
    with Client(secured.nodes[0].url, token=user.token) as client:
        assert len(client.topics().get(user.name).partitions) == 2
    user.grant("allow describe_configs topic @")
    assert "retention" in user.request("GET", "/v1/topics/@").json()["config"]


def test_a_deny_overrides_rights_and_rejects_overlapping_patterns(secured):
    user = secured.user("deny read topic @.secret", read=[">"])
    secured.call("POST", f"/v1/topics/{user.name}.open/messages", a=1)
    secret = secured.call("POST", f"/v1/topics/{user.name}.secret/messages", a=1)
    assert user.status("GET", "/v1/topics/@.open/messages?wait=0") == 200
    for name in ("@.secret", "@.*", "*.secret", ">"):
        assert user.status("GET", f"/v1/topics/{name}/messages?wait=0") == 403
    assert user.status("GET", f"/v1/messages/{secret['id']}") == 403
    assert user.status("PUT", "/v1/subscriptions/@", topics=[f"{user.name}.>"]) == 403


def test_a_subscription_has_the_acls_of_a_group(secured):
    user, path = secured.user("allow read topic @"), "/v1/subscriptions/@"
    config = {"topics": [user.name], "from": "earliest"}
    secured.call("POST", f"/v1/topics/{user.name}/messages", a=1)
    for acl in ("read group @", "write topic @.dead", "create topic @.dead"):
        assert user.status("PUT", path, **config) == 403
        user.grant(f"allow {acl}")
    assert user.request("PUT", path, **config).status_code == 201
    assert user.request("POST", f"{path}:pull", wait_s=30).json()["messages"]
    assert user.status("GET", f"{path}/dead-letters") == 403
    assert user.status("POST", f"{path}:pause") == 403
    user.grant("allow alter_configs group @")
    assert user.status("POST", f"{path}:pause") == 200
    assert user.status("DELETE", path) == 403
    user.grant("allow delete group @")
    assert user.request("DELETE", path).is_success


@pytest.mark.long
def test_explain_shows_the_topics_retention_only_with_describe_configs(secured):
    user = secured.user("allow read topic @", "allow write topic @")
    topic = f"/v1/topics/{user.name}"
    secured.call("PUT", topic, retention={"age_s": 3_600})
    path = f"/v1/messages/{user.request('POST', f'{topic}/messages', a=1).json()['id']}:explain"
    explained = user.request("GET", path).json()
    assert (explained["expires"], explained["expires_by"]) == (None, None)
    user.grant("allow describe_configs topic @")
    assert user.request("GET", path).json()["expires_by"] == "retention"


@pytest.mark.long
def test_group_diagnosis_shows_the_time_of_a_loss_only_with_describe_configs(secured):
    user = secured.user("allow read topic @", "allow read group @")
    topic, group = f"/v1/topics/{user.name}", f"/v1/consumer-groups/{user.name}"
    secured.call("PUT", topic, retention={"age_s": 30})
    secured.call("POST", f"{topic}/messages", a=1)
    secured.call("POST", f"{group}/offsets:reset", to="earliest", topic=user.name)
    until(lambda: "retention age soon" in user.request("GET", group).text, interval_s=1)
    assert "retention age soon" in user.request("GET", "/v1/group-diagnoses").text
    user.grant("allow describe_configs topic @")
    assert "retention age in" in user.request("GET", group).text


@pytest.mark.long
def test_dead_letters_are_stored_after_the_creator_loses_write(secured):
    user = secured.user("allow all topic @*", "allow read group @")
    path, topic, count = f"/v1/subscriptions/{user.name}", f"/v1/topics/{user.name}", 8
    secured.call("PUT", topic, partitions=count)
    assert user.request("PUT", path, topics=[user.name]).status_code == 201
    user.grant("deny write topic @.dead")
    for partition in range(count):
        secured.call("POST", f"{topic}/messages?partition={partition}", a=1)
        (message,) = user.request("POST", f"{path}:pull", wait_s=30).json()["messages"]
        assert user.request("POST", f"{path}:term", ack_ids=[message["ack_id"]]).is_success
    until(lambda: user.request("GET", f"{topic}.dead").json().get("messages") == count)


@pytest.mark.parametrize("missing", ["write", "alter_configs", "delete"])
def test_an_import_needs_write_alter_configs_and_delete(secured, missing):
    granted = {"write", "alter_configs", "delete"} - {missing}
    user = secured.user(*(f"allow {one} topic @" for one in granted))
    topic = f"/v1/topics/{user.name}"
    secured.call("PUT", topic, mirror=SOURCE)
    request = {"content": import_body(0, [record(0)]), "headers": user.headers | IMPORT}
    url = f"{secured.nodes[-1].url}{topic}/messages?partition=0"
    assert httpx.post(url, **request, timeout=60).status_code == 403
    assert user.status("POST", f"{topic}:promote") == 403
    assert user.status("POST", "/v1/mirrors:report", topics=[{"topic": user.name}]) == 403
    user.grant(f"allow {missing} topic @")
    assert httpx.post(url, **request, timeout=60).status_code == 200


def test_the_list_of_mirrors_needs_describe_configs(secured):
    user = secured.user("allow read topic @")
    secured.call("PUT", f"/v1/topics/{user.name}", mirror=SOURCE)
    assert not user.request("GET", "/v1/mirrors").json()["mirrors"]
    user.grant("allow describe_configs topic @")
    assert len(user.request("GET", "/v1/mirrors").json()["mirrors"]) == 1


def test_a_dry_run_with_only_create_does_not_show_an_existing_topic(secured):
    user = secured.user("allow create topic @")
    path = f"/v1/topics/{user.name}"
    secured.call("PUT", path, partitions=2)
    assert user.status("PUT", f"{path}?mode=create&dry_run=true", partitions=2) == 412
    assert user.status("PUT", f"{path}?dry_run=true", partitions=2) == 403


@pytest.mark.parametrize("missing", ["allow read topic @", "allow read group @"])
def test_resetting_offsets_needs_read_on_the_group_and_the_topic(secured, missing):
    others = {"allow read topic @", "allow read group @"} - {missing}
    user = secured.user("allow read topic @.other", missing.replace("read", "describe"), *others)
    secured.call("POST", f"/v1/topics/{user.name}/messages", a=1)
    path, body = (
        f"/v1/consumer-groups/{user.name}/offsets:reset",
        {"to": "latest", "topic": user.name},
    )
    assert user.status("POST", path, **body) == 403
    secured.call("POST", path, **body)
    explicit = {"offsets": [{"topic": user.name, "partition": 0, "offset": 0}]}
    for query in ("", "?dry_run=true"):
        for one in (body, explicit, {"to": "earliest"}):
            assert user.status("POST", path + query, **one) == 403
    user.grant(missing)
    assert user.status("POST", path, to="earliest") == 200


@pytest.mark.parametrize("other_rights", [{}, {"monitor": True}], ids=["only-acls", "with-rights"])
def test_deleting_a_group_needs_delete(secured, other_rights):
    user = secured.user("allow read topic @", "allow read group @:*", **other_rights)
    secured.call("POST", f"/v1/topics/{user.name}/messages", a=1)
    assert user.status("PUT", "/offsets/@/other", offset=1) == 403
    assert user.status("PUT", "/offsets/@/@:billing", offset=1) == 200
    assert user.status("GET", "/v1/consumer-groups/@%3Abilling") == 200
    for version in ("", "/v1"):
        assert user.status("DELETE", f"{version}/consumer-groups/@:billing") == 403
    user.grant("allow delete group @:billing")
    assert user.request("DELETE", "/v1/consumer-groups/@:billing").is_success


def test_an_allow_keeps_connections_and_a_deny_ends_streams(secured):
    user = secured.user("allow read topic @")
    path = f"/v1/topics/{user.name}"
    secured.call("PUT", path)
    with (
        topic_socket(user, secured.nodes[-1]) as stream,
        httpx.Client(headers=user.headers, timeout=60) as http,
    ):
        # These connections get forwarding streams with the first rights.
        assert all(http.get(node.url + path).is_success for node in secured.nodes)
        user.grant("allow write topic @")
        until(
            lambda: all(
                http.post(f"{node.url}{path}/messages", content="x").is_success
                for node in secured.nodes
            )
        )
        stream.send(json.dumps({"credit": {"messages": 1}}))
        until(lambda: '"offset"' in stream.recv(60))
        user.grant("deny read topic @")
        with pytest.raises(ConnectionClosed):
            until(lambda: not stream.recv(60))


def test_an_allowed_publish_does_not_allow_later_ones_on_its_connection(secured):
    user = secured.user("allow write topic @", "allow create topic @*")
    with httpx.Client(base_url=secured.nodes[0].url, headers=user.headers, timeout=60) as http:

        def publish(suffix=""):
            try:
                return http.post(f"/v1/topics/{user.name}{suffix}/messages", json=1).status_code
            except httpx.TransportError:
                return None  # Reduced rights close the connection.

        assert [publish(suffix) for suffix in ("", "", "x", "x", "")] == [201, 201, 403, 403, 201]
        user.grant("deny write topic @")
        until(lambda: publish() == 403)
