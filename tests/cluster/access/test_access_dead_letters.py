"""Dead letters and their redriven copies do not cross from one application to another."""

import pytest

from sprawl.security.principal import Principal
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until


@pytest.mark.parametrize(
    ("role", "name", "topic"),
    [
        ("consumer", "other", "orders.eu"),
        ("consumer", "other.inbox", "orders.eu"),
        ("consumer", "orders", "orders.eu"),
        ("outsider", "orders", "other.events"),
    ],
)
def test_dead_letters_cannot_enter_a_namespace_that_others_read(secured, role, name, topic):
    for response in (
        secured.subscribe(role, name, topic),
        secured.call(role, "POST", "/subscribe", json={"id": name, "topic": topic}),
    ):
        assert response.status_code == 403
        assert "choose another subscription name" in response.text


def test_a_namespace_is_open_to_its_only_reader_and_to_granted_names(secured):
    secured.add(Principal("mailer", read=("mail.>",)))
    assert secured.subscribe("mailer", "mail.first", "mail.in").status_code == 201
    secured.add(Principal("sorter", read=("mail.>",), subscriptions=("mail.sort",)))
    assert secured.subscribe("sorter", "mail.sort", "mail.in").status_code == 201
    assert secured.subscribe("mailer", "mail.first", "mail.in", lease_s=5).status_code == 200
    assert secured.subscribe("mailer", "mail.second", "mail.in").status_code == 403


def test_a_redrive_does_not_deliver_a_removed_topic(secured):
    path = "/v1/subscriptions/narrowed"

    def terminate():
        (message,) = secured.ok("admin", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
        secured.ok("admin", "POST", f"{path}:term", json={"ack_ids": [message["ack_id"]]})

    def redrive():
        secured.ok("admin", "POST", f"{path}:redrive")
        until(lambda: secured.ok("admin", "GET", f"{path}:redrive")["state"] != "running")
        return secured.ok("admin", "GET", f"{path}:redrive")

    assert secured.subscribe("admin", "narrowed", "orders.kept", "secret.removed").is_success
    secured.publish("secret.removed")
    terminate()
    assert redrive()["messages"] == 1
    assert secured.subscribe("admin", "narrowed", "orders.kept").status_code == 409
    terminate()
    until(lambda: secured.subscribe("admin", "narrowed", "orders.kept").is_success)
    assert "no longer reads" in redrive()["error"]
    secured.add(Principal("narrow", read=("orders.*",), subscriptions=("narrowed",)))
    assert secured.ok("narrow", "POST", f"{path}:pull", json={"wait_s": 0})["messages"] == []
    assert secured.subscribe("admin", "narrowed", "secret.removed").is_success
    assert redrive()["messages"] == 1


def test_edit_explains_a_hidden_dead_letter_topic(secured):
    assert secured.subscribe("admin", "team-edit", "orders.eu", dead_letter="secret.dlq").is_success
    connection = ("-n", secured.nodes[-1].url, "--token", secured.tokens["owner"])
    done = run_ctl("subscription", "edit", "team-edit", "--lease=5s", *connection)
    assert done.returncode == 4
    assert "publish to the subscription's dead-letter topic" in done.stderr


def test_a_granted_name_includes_its_dead_letters_from_readable_topics(secured):
    path, topics = "/v1/subscriptions/team-letters", ("orders.letters", "secret.letters")
    assert secured.subscribe("admin", "team-letters", *topics).is_success
    for topic in topics:
        secured.publish(topic)
        (message,) = secured.ok("admin", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
        secured.ok("admin", "POST", f"{path}:term", json={"ack_ids": [message["ack_id"]]})
    until(lambda: len(secured.ok("admin", "GET", f"{path}/dead-letters")["messages"]) == 2)
    assert secured.subscribe("admin", "team-letters", topics[0]).is_success
    (letter,) = secured.ok("owner", "GET", f"{path}/dead-letters")["messages"]
    assert letter["headers"]["dead-letter-topic"] == topics[0]
    assert secured.call("consumer", "GET", f"{path}/dead-letters").status_code == 403
    assert secured.call("owner", "GET", "/v1/topics/team-letters.dead/messages").status_code == 403
    secured.ok("owner", "POST", f"{path}:redrive", json={"filter": {"topic": topics[0]}})
    assert len(secured.ok("owner", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]) == 1
