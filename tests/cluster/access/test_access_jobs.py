"""Cancellations and schedules give a caller no power that its rights do not."""

import hashlib

import pytest

from sprawl.limits import REPLY_STORE_BYTES_MAX
from sprawl.security.auth_file import revoke_token
from sprawl.security.principal import Principal, Quotas
from tests.support.polling import until


def test_promoting_and_listing_need_the_right_to_consume(secured):
    assert secured.subscribe("owner", "team-p", "orders.promote").is_success
    assert secured.subscribe("admin", "secret-p", "orders.promote", "secret.pay").is_success
    path = f"/v1/messages/{secured.publish('orders.promote')['id']}:promote"
    for role in ("producer", "observer", "outsider", "owner"):
        denied = secured.call(role, "POST", path)
        assert (denied.status_code, "secret" in denied.text) == (403, False)
        assert secured.call(role, "GET", "/v1/subscriptions/secret-p/messages").status_code == 403
    found = secured.ok("owner", "POST", path, json={"subscription": "team-p"})
    assert found["subscriptions"] == [{"name": "team-p", "result": "waiting"}]
    assert len(secured.ok("owner", "GET", "/v1/subscriptions/team-p/messages")["messages"]) == 1


def test_cancel_needs_the_right_to_consume_every_subscription(secured):
    assert secured.subscribe("owner", "team-c", "orders.cancel").is_success
    assert secured.subscribe("admin", "secret-c", "orders.cancel", "secret.pay").is_success
    path = f"/v1/messages/{secured.publish('orders.cancel')['id']}"
    for role in ("producer", "observer", "outsider", "owner"):
        denied = secured.call(role, "POST", f"{path}:cancel")
        assert (denied.status_code, "secret" in denied.text) == (403, False)
    hidden = secured.call("owner", "POST", f"{path}:cancel", json={"subscription": "secret-c"})
    assert hidden.status_code == 404
    assert secured.ok("owner", "POST", f"{path}:cancel", json={"subscription": "team-c"})[
        "cancelled"
    ]
    found = secured.ok("admin", "GET", f"{path}:explain")["subscriptions"]
    states = {one["subscription"]: one["state"] for one in found}
    assert (states["team-c"], states["secret-c"]) == ("cancelled", "waiting")


def test_an_id_matches_only_in_the_topics_that_the_caller_may_read(secured):
    assert secured.subscribe("owner", "team-ids", "orders.ids").is_success
    headers, path = {"Idempotency-Key": "shared-id"}, "/v1/messages/shared-id"
    own, _ = (secured.publish(one, headers=headers)["id"] for one in ("orders.ids", "secret.ids"))
    assert secured.call("admin", "POST", f"{path}:cancel").status_code == 409
    for topic in ("secret.ids", "secret.absent"):
        assert secured.call("owner", "GET", f"{path}?topic={topic}").status_code == 403
        assert (
            secured.call("owner", "POST", f"{path}:cancel", json={"topic": topic}).status_code
            == 403
        )
    assert secured.ok("owner", "GET", f"{path}:explain")["id"] == own
    assert secured.ok("owner", "POST", f"{path}:cancel")["id"] == own


def test_a_schedule_belongs_to_its_author(secured):
    path, body = "/v1/schedules/own", {"topic": "orders.own", "json": "HIDDEN", "cron": "@yearly"}
    forbidden = body | {"topic": "secret.pay"}
    assert secured.call("producer", "PUT", path, json=forbidden).status_code == 403
    assert secured.ok("producer", "PUT", path, json=body)["owner"] == "producer"
    assert secured.call("producer", "PUT", path, json=forbidden).status_code == 403
    assert secured.call("app", "PUT", path, json=body).status_code == 403
    assert secured.call("app", "DELETE", path).status_code == 403
    for verb in ("pause", "run", "resume"):
        for role in ("app", "consumer", "outsider"):
            assert secured.call(role, "POST", f"{path}:{verb}").status_code == 403
        secured.ok("producer", "POST", f"{path}:{verb}")
    for role, may_see in {"producer": 1, "consumer": 1, "observer": 0, "outsider": 0}.items():
        assert secured.call(role, "GET", path).status_code == (200 if may_see else 403)
        assert len(secured.ok(role, "GET", "/v1/schedules?prefix=own")["schedules"]) == may_see
    (listed,) = secured.ok("consumer", "GET", "/v1/schedules?prefix=own")["schedules"]
    assert listed["owner"] == "producer"
    secured.ok("producer", "DELETE", path)
    assert not any("HIDDEN" in node.log.read_text() for node in secured.nodes)


def test_a_schedule_must_fit_the_quota_of_its_author(secured):
    quotas = Quotas(publish_bytes_per_s=100)
    secured.add(Principal("scheduler", publish=("orders.*",), quotas=quotas))
    path, body = "/v1/schedules/quota", {"topic": "orders.quota", "payload": "x" * 6_000}
    rejected = secured.call("scheduler", "PUT", path, json=body | {"every_s": 1})
    assert (rejected.status_code, "6000 scheduled bytes per" in rejected.text) == (429, True)
    secured.ok("scheduler", "PUT", path, json=body | {"every_s": 60})
    assert 429 in {secured.call("scheduler", "POST", f"{path}:run").status_code for _ in range(8)}
    secured.ok("scheduler", "DELETE", path)


def test_one_credential_cannot_displace_the_replies_of_another(secured):
    secured.add(Principal("replier", read=("orders.*",), subscriptions=("team-a",)))
    path, size = "/v1/topics/orders.eu/replies", 1_000_000
    capacity = REPLY_STORE_BYTES_MAX // size
    secrets = [f"{number:016}" for number in range(capacity + 3)]

    def reply(role, secret):
        reply_path = f"{path}/{hashlib.sha256(secret.encode()).hexdigest()}"
        return secured.call(role, "PUT", reply_path, json={"json": "x" * size}).status_code

    def receive(secret):
        return secured.ok("producer", "POST", f"{path}:receive", json={"secret": secret})["reply"]

    assert reply("owner", "a" * 16) == 204
    statuses = [reply("replier", one) for one in secrets]
    assert set(statuses[: capacity - 1]) == {204}
    # The full store rejects the owner that filled it, or evicts that owner's oldest reply.
    assert 429 in statuses or not receive(secrets[0])
    assert reply("owner", "b" * 16) == 204
    assert receive("a" * 16)
    assert receive("b" * 16)


@pytest.mark.long
def test_a_schedule_stops_when_its_author_is_revoked(secured):
    secured.add(Principal("temporary", publish=("orders.*",)))
    path, body = "/v1/schedules/revoked", {"topic": "orders.revoked", "every_s": 1}
    secured.ok("temporary", "PUT", path, json=body)
    until(lambda: secured.ok("admin", "GET", path)["published"])
    revoke_token(secured.path, "temporary")
    until(lambda: "no longer publish" in (secured.ok("admin", "GET", path)["error"] or ""))
    published = secured.ok("admin", "GET", path)["published"]
    assert secured.ok("admin", "GET", "/v1/topics/orders.revoked")["messages"] == published
    secured.ok("admin", "PUT", path, json=body)
    until(lambda: secured.ok("admin", "GET", path)["published"] > published)
    secured.ok("admin", "DELETE", path)


def test_explain_does_not_quote_a_dead_letter_that_the_caller_may_not_read(secured):
    path = "/v1/subscriptions/team-q"
    assert secured.subscribe("admin", "team-q", "orders.quoted", dead_letter="secret.q").is_success
    message_id = secured.publish("orders.quoted")["id"]
    (message,) = secured.ok("admin", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
    body = {"ack_ids": [message["ack_id"]], "reason": "classified"}
    secured.ok("admin", "POST", f"{path}:term", json=body)
    assert secured.subscribe("admin", "team-q", "orders.quoted", dead_letter="orders.q").is_success
    for route in (f"{path}/messages/{message_id}", f"/v1/messages/{message_id}:explain"):
        assert "classified" in secured.call("admin", "GET", route).text
        text = secured.call("owner", "GET", route).text
        assert ("dead_lettered" in text, "classified" in text) == (True, False)
        assert '"dead_letter":null' in text
