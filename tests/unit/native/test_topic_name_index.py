"""Lookups by pattern or prefix equal a full scan, but examine few names."""

import json
import random
from itertools import product

import pytest

from sprawl._native import pattern_matches
from sprawl.broker.topics.lookup import (
    list_granted_topics,
    list_topics,
    topics_page,
    visible_topics_page,
)
from sprawl.kafka.groups.topics import RegexResolver
from sprawl.kafka.topic_regex import TopicRegex
from sprawl.security.acls import (
    AclBinding,
    AclOperation,
    AclSet,
    PatternType,
    Permission,
    ResourceType,
)
from sprawl.security.principal import Principal
from tests.unit.native.many_topics import NOW, engine_with, publish, scanned


def read(engine, pattern):
    lines = engine.reader(pattern, b"", "ndjson", None, NOW).pull(1 << 20, 1_000, NOW) or b""
    return sorted(json.loads(line)["topic"] for line in lines.splitlines())


@pytest.fixture(scope="module")
def users():
    return engine_with(f"users.{user}.{kind}" for kind in ("mail", "feed") for user in range(2_000))


def test_patterns_equal_a_full_scan_after_deletions_renames_and_purges():
    # "-" sorts before the separator, and the other characters after it.
    rng, tokens = random.Random(1), ["a", "a-", "a-b", "a0", "ab", "b"]
    names = [".".join(one) for length in range(1, 5) for one in product(tokens, repeat=length)]
    rng.shuffle(names)
    engine = engine_with(names)
    deleted = sorted(names)[300:900]
    for name in deleted:
        engine.topics.delete(name, NOW)
    publish(engine, deleted[::7])
    renamed = [engine.topics.undelete(name, rename=True) for name in deleted[::70]]
    for second in range(5):
        engine.sweep(NOW + second * 10**9)
    publish(engine, deleted[1::7])
    engine.topics.delete(deleted[0], NOW)
    live = sorted({*names} - {*deleted} | {*deleted[7::7], *deleted[1::7], *renamed})
    assert engine.topics.known_count() == len(live) + 1
    for _ in range(150):
        parts = ["*", *rng.choices([*tokens, "*"], k=rng.randrange(4))]
        pattern = ".".join(rng.sample(parts, len(parts))) + rng.choice(["", ".>"])
        if len(expected := [one for one in live if pattern_matches(pattern, one)]) <= 256:
            assert read(engine, pattern) == expected, pattern


@pytest.mark.parametrize(
    ("pattern", "count"),
    [("users.7.>", 2), ("*.7.*", 2), ("*.dlq", 0), ("users.new.>", 0), ("*", 0)],
)
def test_a_pattern_read_skips_the_other_users(users, pattern, count):
    before = scanned(users)
    assert len(read(users, pattern)) == count
    assert count <= scanned(users) - before < 50


def test_a_rare_token_after_a_wildcard_skips_the_other_users():
    alerts = [f"users.{user}.alerts" for user in (0, 55, 999)]
    engine = engine_with([*(f"users.{user}.feed" for user in range(2_000)), *alerts, "x.1.alerts"])
    before = scanned(engine)
    assert read(engine, "users.*.alerts") == alerts
    engine.topics.delete(alerts.pop(), NOW)
    engine.sweep(NOW + 5 * 10**9)
    publish(engine, ["users.8.alerts", "users.9.alerts.high"])
    assert read(engine, "users.*.alerts") == [*alerts, "users.8.alerts"]
    assert read(engine, "*.*.alerts.>") == ["users.9.alerts.high"]
    assert scanned(engine) - before < 3 * 150


def test_a_list_examines_only_the_topics_of_the_callers_acls(users):
    def listed(*bindings):
        acls = AclSet(
            tuple(
                AclBinding(ResourceType.TOPIC, kind, name, AclOperation.ALL, effect)
                for effect, kind, name in bindings
            )
        )
        page, _ = visible_topics_page(users, Principal("ada", acls=(acls,)), "", 10, "")
        return [one["name"] for one in page]

    before = scanned(users)
    assert listed(
        (Permission.ALLOW, PatternType.PREFIXED, "users.7."),
        (Permission.ALLOW, PatternType.LITERAL, "users.8.feed"),
        (Permission.DENY, PatternType.LITERAL, "users.7.mail"),
    ) == ["users.7.feed", "users.8.feed"]
    assert scanned(users) - before == 5
    assert len(listed((Permission.ALLOW, PatternType.LITERAL, "*"))) == 10


def test_a_prefix_is_listed_in_creation_order(users):
    before = scanned(users)
    (first,), token = topics_page(users, "users.7.", 1, "")
    (second,), token = topics_page(users, "users.7.", 1, token)
    assert (first["name"], second["name"], token) == ("users.7.mail", "users.7.feed", None)
    assert scanned(users) - before == 6


@pytest.mark.parametrize(("prefix", "count"), [("", 3), ("users.7.f", 1), ("users.9", 0)])
def test_a_list_examines_only_the_topics_of_the_callers_rights(users, prefix, count):
    caller = Principal("ada", fetch=("users.7.>", "users.7.feed"), publish=("users.8.mail",))
    before = scanned(users)
    page, token = visible_topics_page(users, caller, prefix, 10, "")
    assert (len(page), token) == (count, None)
    assert count <= scanned(users) - before < 10


def test_kafka_metadata_examines_only_the_topics_of_the_callers_rights(users):
    before = scanned(users)
    granted = list_granted_topics(users, Principal("ada", read=("users.0.m*",)))
    assert (granted, scanned(users) - before) == (list_topics(users, "").topics[:1], 2)
    assert list_granted_topics(users, Principal("backend", read=("users.>",))) is None


async def test_a_kafka_regex_examines_only_its_literal_prefix(users):
    before = scanned(users)
    assert await RegexResolver(users).resolve(r"(^users\.7\..e+d)", None) == {"users.7.feed"}
    assert scanned(users) - before == 3
    prefixes = {"ab?": "a", "ab|ac": "", "(?i)ab": "", "a(b|c)d": "a", "(ab)*": "", "a[b]c+": "ab"}
    assert {text: TopicRegex(text).prefix for text in prefixes} == prefixes
