"""The work that one OffsetForLeaderEpoch request can cause."""

from types import SimpleNamespace

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.reads import offsets
from sprawl.security.principal import Principal
from tests.support.storage.local import NOW, new_engine


@pytest.mark.parametrize(
    ("readable", "code", "lookups"),
    [("orders", ErrorCode.none, ["orders"]), ("other", ErrorCode.topic_authorization_failed, [])],
)
async def test_a_repeated_topic_is_looked_up_once_and_only_if_allowed(
    monkeypatch, readable, code, lookups
):
    engine, names = new_engine(0), []
    engine.topics.put("orders", {"partitions": 4})
    current_epochs = offsets._current_epochs

    def counting(call, name):
        names.append(name)
        return current_epochs(call, name)

    monkeypatch.setattr(offsets, "_current_epochs", counting)
    wanted = [
        SimpleNamespace(partition=number, current_leader_epoch=-1, leader_epoch=0)
        for number in range(4)
    ]
    topics = [SimpleNamespace(topic="orders", partitions=[one]) for one in wanted]
    call = SimpleNamespace(
        request=SimpleNamespace(topics=topics),
        node=SimpleNamespace(engine=engine, view=SimpleNamespace(now_ns=lambda: NOW)),
        principal=Principal("app", read=(readable,)),
        deny=lambda _: None,
    )
    response = await offsets.offset_for_leader_epoch(call)
    assert [one["partitions"][0]["error_code"] for one in response["topics"]] == [code] * 4
    assert names == lookups
