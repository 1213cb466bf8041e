"""The client accepts the values that the standard library and Django hand out."""

import uuid
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from ipaddress import ip_address
from pathlib import Path
from types import MappingProxyType
from zoneinfo import ZoneInfo

import pytest
from django.utils.functional import lazystr
from django.utils.safestring import SafeString

from sprawl.client.sync import Client, Outgoing
from sprawl.errors import Timeout

pytestmark = pytest.mark.medium


def member(value):
    return Enum("Kind", {"MEMBER": value}, type=type(value)).MEMBER


VALUES = {
    "mail": member("mail"),
    "é": member("é"),
    "plain": Enum("Kind", {"MEMBER": "plain"}).MEMBER,
    "00000000-0000-0000-0000-000000000007": uuid.UUID(int=7),
    "1.50": Decimal("1.50"),
    "2030-01-02": date(2030, 1, 2),
    "Europe/Paris": ZoneInfo("Europe/Paris"),
    "a/b": Path("a/b"),
    "::1": ip_address("::1"),
    "lazy": lazystr("lazy"),
    "safe": SafeString("safe"),
}


@pytest.fixture
def client(node):
    with Client(node.url) as opened:
        yield opened


@pytest.fixture
def name():
    return member(f"t-{uuid.uuid4().hex}")


@pytest.mark.parametrize(("text", "value"), VALUES.items(), ids=list(VALUES))
def test_every_way_to_publish_stores_the_text_of_a_value(client, name, text, value):
    headers = {member("kind"): value}
    fields = {"json": MappingProxyType({"v": value}), "key": value, "headers": headers}
    fields |= {"ttl_s": member(600), "content_type": member("text/x")}
    first = client.publish(name, **fields, idempotency_key=value, durability=member("disk"))
    client.publish_batch(name, [Outgoing(**fields)], durability=member("disk"))
    with client.producer() as producer:
        producer.publish(name, **fields)
    with client.transaction(idempotency_key=uuid.uuid4()) as transaction:
        transaction.publish(name, **fields)
    read = client.read(name, from_=member("earliest"), key=value, headers=headers, follow=False)
    assert [(m.json(), m.key.decode(), m.headers, m.content_type) for m in read] == 4 * [
        ({"v": text}, text, {"kind": text}, "text/x")
    ]
    assert client.explain(value, topic=name).id == first.id
    with client.subscription(name, topics=[name], from_="earliest", headers=headers) as jobs:
        assert jobs.fetch(1)[0].nack(Decimal("0.5"), reason=value)


@pytest.mark.parametrize("zone", [ZoneInfo("Europe/Paris"), UTC], ids=str)
def test_a_schedule_takes_a_time_zone_object(client, name, zone):
    schedule = client.schedules().put(name, topic=name, cron="0 9 1 1 *", timezone=zone, data="x")
    client.schedules().delete(name)
    assert schedule.timezone == str(zone)


def test_a_request_names_the_value_of_an_enum_topic(client, name):
    client.publish(name, "x", delay_s=Decimal(1), headers={"at": datetime(2030, 1, 2, tzinfo=UTC)})
    with pytest.raises(Timeout):
        client.request(name, "x", timeout_s=1)
    first, request = client.read(name, limit=2)
    assert first.headers["at"] == "2030-01-02T00:00:00+00:00"
    assert request.headers["sprawl-reply-to"].startswith(name.value)
