"""A subscription's name cannot direct its dead letters to another application's readers."""

import pytest

from sprawl.security.principal import Principal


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
