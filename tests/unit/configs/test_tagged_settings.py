"""A topic setting with ``tagged`` is stored without a field in the engine."""

from typing import Literal

import pytest

from sprawl._native import topic_id_parse
from sprawl.broker.topics import config as topic_config
from sprawl.broker.topics.config import put_topic
from sprawl.configs.setting import Setting, integer
from sprawl.errors import InvalidRequest
from tests.support.storage.local import new_engine

SETTINGS = (
    Setting("is_audited", bool, False, "", tagged=True),
    Setting("tier", Literal["hot", "cold"], "hot", "", tagged=True),
    Setting("retention.floor_s", integer(0, 99), 0, "", is_nullable=True, tagged=True),
)
CHANGED = {"is_audited": True, "tier": "cold", "retention": {"floor_s": 7}}
DEFAULTS = {"is_audited": False, "tier": "hot", "retention": {"floor_s": None}}


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr(topic_config, "TOPIC_SETTINGS", SETTINGS)
    created = new_engine(0)
    put_topic(created, "t", {})
    return created


def _values(engine):
    return [one.read(engine.topics.get("t")["config"]) for one in SETTINGS]


def _record(engine):
    [(_, value)] = engine.topics.states([topic_id_parse(engine.topics.get("t")["topic_id"])])
    return value


def test_settings_keep_their_types_through_other_updates(engine):
    assert put_topic(engine, "t", CHANGED) == "updated"
    assert put_topic(engine, "t", CHANGED) == "same"
    put_topic(engine, "t", {"ttl_s": 5, "retention": {"count": 3}})
    assert [(value, type(value)) for value in _values(engine)] == [
        (True, bool),
        ("cold", str),
        (7, int),
    ]
    assert engine.topics.get("t")["config"]["retention"]["count"] == 3


def test_a_version_that_does_not_know_a_setting_keeps_it(engine, monkeypatch):
    put_topic(engine, "t", CHANGED)
    monkeypatch.setattr(topic_config, "TOPIC_SETTINGS", SETTINGS[:1])
    put_topic(engine, "t", {"is_audited": False})
    assert _values(engine) == [None, "cold", 7]


def test_defaults_restore_the_earlier_record(engine):
    before = _record(engine)
    put_topic(engine, "t", CHANGED)
    assert b"is_audited" in _record(engine)
    put_topic(engine, "t", DEFAULTS)
    assert _record(engine) == before


def test_the_section_has_a_size_limit(engine):
    with pytest.raises(InvalidRequest, match="the limit is 8192"):
        engine.topics.put("t", {"tagged": {"note": "x" * 70_000}})
