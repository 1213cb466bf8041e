"""Which topics count against a quota, and the engine's running totals."""

import random
from contextlib import suppress

import pytest

from sprawl._native import Engine, pattern_covers
from sprawl.errors import Conflict, NotFound, RateLimited
from sprawl.security.acls import AclBinding, AclOperation, PatternType, Permission, ResourceType
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rules import Rule, check_rule
from sprawl.security.topic_quotas import TopicQuotaIndex, topic_quota
from sprawl.security.users import Rights, UserRecord

QUOTAS = Quotas(partitions=5)


@pytest.mark.parametrize(
    ("pattern_type", "name", "operation", "patterns"),
    [
        (PatternType.PREFIXED, "a.", AclOperation.CREATE, ("a.>",)),
        (PatternType.PREFIXED, "a-", AclOperation.ALL, ("a-*",)),
        (PatternType.LITERAL, "a", AclOperation.CREATE, ("a",)),
        (PatternType.LITERAL, "*", AclOperation.CREATE, (">",)),
        (PatternType.LITERAL, "a.*", AclOperation.CREATE, ()),
        (PatternType.LITERAL, "a", AclOperation.WRITE, ("a",)),
        (PatternType.LITERAL, "*", AclOperation.WRITE, ()),
        (PatternType.LITERAL, "a", AclOperation.READ, ()),
    ],
)
def test_topics_that_an_acl_lets_a_user_create_or_write(pattern_type, name, operation, patterns):
    binding = AclBinding(ResourceType.TOPIC, pattern_type, name, operation, Permission.ALLOW)
    assert topic_quota(UserRecord("a", acls=(binding,), quotas=QUOTAS)).patterns == patterns


def test_the_auth_file_takes_precedence():
    index, seen = TopicQuotaIndex(), {}
    index.put_user("a", UserRecord("a", Rights(manage=("a",)), quotas=QUOTAS))
    index.use_file([UserRecord("a"), UserRecord("b", Rights(manage=("b",)), quotas=QUOTAS)])
    index.watch(seen.__setitem__)
    assert seen == {"a": None, "b": (("b",), 5, 0)}
    index.use_file([])
    assert seen == {"a": (("a",), 5, 0), "b": None}


@pytest.mark.parametrize(
    ("rights", "patterns", "is_unmeasurable"),
    [
        (Rights(publish=("a.>", "b")), ("a.>", "b"), False),
        (Rights(publish=(">",), manage=("a.>",)), ("a.>",), False),
        (Rights(publish=("a.>", "*.x")), ("a.>",), True),
        (Rights(publish=("a.{sub}",)), (), True),
        (Rights(admin=True), (), True),
        (Rights(read=(">",)), (), False),
    ],
)
def test_a_user_that_manages_nothing_pays_for_its_publish_patterns(
    rights, patterns, is_unmeasurable
):
    index, record = TopicQuotaIndex(), UserRecord("a", rights, quotas=QUOTAS)
    index.put_user("a", record)
    assert topic_quota(record).patterns == patterns
    assert ("a" in index.unmeasurable_users) == is_unmeasurable
    index.put_user("a", None)
    assert not index.unmeasurable_users


def test_a_quota_cannot_depend_on_a_claim():
    with pytest.raises(ValueError, match="without claims"):
        check_rule(Rule("jwt", Principal("sub=*", manage=("a.{sub}.>",), quotas=QUOTAS)))


@pytest.mark.parametrize("seed", range(3))
def test_the_partition_totals_equal_a_recount(seed):
    sizes = {"memory_bytes_max": 1 << 24, "chunk_bytes": 1 << 16, "dedup_keys_max": 8}
    engine, rng = Engine(**sizes, topics_max=1000, seed=1, node_id="n"), random.Random(seed)
    names, quotas = [f"{team}.{kind}" for team in ("a", "ab", "b") for kind in "xyz"], {}

    def recount(user):
        covered = (one for one in names if any(pattern_covers(it, one) for it in quotas[user]))
        return sum((engine.topic_id_and_partitions(one) or (0, 0))[1] for one in covered)

    for _ in range(400):
        user, name = rng.choice("uvw"), rng.choice(names)
        if rng.random() < 0.2:
            quotas[user] = rng.sample(["a.>", "a*", "*.x", "b.y", ">"], 2)
            engine.quotas.put(user, quotas[user], 9, 0)
        elif rng.random() < 0.1 and quotas.pop(user, None):
            engine.quotas.remove(user)
        before = {one: recount(one) for one in quotas}
        with suppress(Conflict, NotFound, RateLimited):
            match rng.randrange(4):
                case 0:
                    engine.topics.delete(name, 1)
                case 1:
                    engine.topics.undelete(name)
                case _:
                    engine.topics.put(name, {"partitions": rng.randint(1, 4)})
        for one, count in before.items():
            assert engine.quotas.usage(one)[0] == recount(one) <= max(count, 9)


def engine_with_used_up_quota(*patterns):
    sizes = {"memory_bytes_max": 1 << 24, "chunk_bytes": 1 << 16, "dedup_keys_max": 8}
    engine = Engine(**sizes, topics_max=1000, seed=1, node_id="n")
    engine.dead_letters.protect()
    engine.quotas.put("billing", patterns, 1, 0)
    engine.topics.put("billing.own", {})
    return engine


def test_dead_letters_of_other_topics_do_not_count():
    engine = engine_with_used_up_quota("billing.>")
    engine.dead_letters.add_sources("billing.dead", ["cards"])
    engine.topics.put("billing.dead", {"tagged": {"$dead_letter_sources": "billing.dead,cards"}})
    assert engine.quotas.usage("billing")[0] == 1
    engine.dead_letters.remove_sources("billing.dead", ["cards"])
    engine.quotas.measure_bytes(False)
    assert engine.quotas.usage("billing")[0] == 1
    engine.topics.put("billing.dead", {"partitions": 2})
    assert engine.quotas.usage("billing")[0] == 1
    with pytest.raises(RateLimited):
        engine.topics.put("billing.dead", {"partitions": 3, "tagged": {"$counts_by_name": True}})

    engine.dead_letters.add_sources("billing.dead", ["billing.own"])
    engine.quotas.measure_bytes(False)
    engine.quotas.measure_bytes(False)
    assert engine.quotas.usage("billing")[0] == 3


@pytest.mark.parametrize(
    ("patterns", "sources"),
    [
        (["billing.>"], []),
        (["billing.>"], ["cards", "billing.own"]),
        (["billing.>", "billing.dead"], ["cards"]),
    ],
)
def test_own_dead_letters_count(patterns, sources):
    engine = engine_with_used_up_quota(*patterns)
    engine.dead_letters.add_sources("billing.dead", sources)
    with pytest.raises(RateLimited):
        engine.topics.put("billing.dead", {})
