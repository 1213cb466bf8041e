"""Regular expressions agree with Python's on their common syntax, and never backtrack."""

import asyncio
import random
import re

import pytest

from sprawl.kafka import topic_regex
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.topics import RegexResolver
from sprawl.kafka.rejection import Rejected
from sprawl.kafka.topic_regex import InvalidRegex, TopicRegex
from sprawl.limits import GROUP_REGEX_SCANS_MAX

COSTLY = ".*a.{40}"
"""Its DFA has 2^40 states, so hardly any step is cached."""


def run(regex, name):
    """Return whether the name matches, and the number of steps that it took."""
    steps, count = regex.match(name), 0
    try:
        while True:
            next(steps)
            count += 1
    except StopIteration as stop:
        return stop.value, count


def random_regex(rng, depth=0):
    atoms = ["a", "b", r"\.", ".", "[ab]", "[^a]", "[a-b.-]", r"\d", r"\W", "(?i:A)"]
    parts = []
    for _ in range(rng.randrange(4)):
        atom = f"({random_regex(rng, depth + 1)})" if depth < 2 and rng.random() < 0.3 else None
        parts.append(atom or rng.choice(atoms))
        parts.append(rng.choice(["", "", "*", "+", "?", "*?", "{2}", "{0,2}", "{1,}", "{0}"]))
        parts.append(rng.choice(["", "", "", "", "", "|", "^", "$", r"\b", r"\B"]))
    return "".join(parts)


def test_random_expressions_match_like_pythons():
    rng = random.Random(1)
    for text in (random_regex(rng) for _ in range(500)):
        regex = TopicRegex(text)
        for name in ("".join(rng.choices("ab.1", k=rng.randrange(1, 5))) for _ in range(20)):
            assert run(regex, name)[0] == bool(re.fullmatch(text, name)), (text, name)


@pytest.mark.parametrize(
    ("text", "name", "other"),
    [
        ("(^orders.*)|(^pay)", "orders.eu", "payments"),
        (r"\Qa.b\E+", "a.bb", "axb"),
        ("[[:alpha:]_]+[[:^alpha:]]", "a_1", "abc"),
        (r"\p{Lu}\pL\PL", "Ab1", "ab1"),
        (r"a(?i)b(?-i:c)", "aBc", "aBC"),
        (r"\A(?P<env>\x61|\142)[]-]\z", "b-", "c-"),
    ],
)
def test_re2_syntax(text, name, other):
    assert [run(TopicRegex(text), one)[0] for one in (name, other)] == [True, False]


@pytest.mark.parametrize(
    "text",
    [
        *r"( ) [a *a a** a{2,1} [b-a] (?=a) (a)\1 \y [[:nope:]] ((a{999}){999}){999}".split(),
        *("a\\", "(){9999999999}", "(a{0}){9999999999}", "(" * 2000, "a" * 5000),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_or_oversized_expression(text):
    with pytest.raises(InvalidRegex):
        TopicRegex(text)


def test_arbitrary_text_compiles_or_is_rejected():
    rng, compiled = random.Random(1), 0
    for _ in range(3000):
        text = "".join(rng.choices(r"a1é()[]{}|*+?.^$\-,:PpQEix<>", k=rng.randrange(9)))
        try:
            run(TopicRegex(text), "a1")
        except InvalidRegex:
            continue
        compiled += 1
    assert 0 < compiled < 3000


@pytest.mark.parametrize("text", ["(a+)+b", "(a|aa)*b", "(.*){20}b", "((a*)*)*b"])
def test_catastrophic_expression_takes_one_step_per_character(text):
    is_match, steps = run(TopicRegex(text), "a" * 249)
    assert not is_match
    assert steps <= 250


def test_nested_groups_count_towards_the_size_limit():
    assert run(TopicRegex("(a){8000}"), "a") == (False, 2)
    with pytest.raises(InvalidRegex, match="too complex"):
        TopicRegex("(" * 40 + "a" + ")" * 40 + "{8000}")


def random_names(count, length):
    rng = random.Random(1)
    return ["".join(rng.choices("ab", k=length)) for _ in range(count)]


def test_only_uncached_steps_count_towards_the_work_limit(monkeypatch):
    monkeypatch.setattr(topic_regex, "GROUP_REGEX_WORK_MAX", 5_000)
    names, ordinary, costly = random_names(500, 60), TopicRegex("a.*b"), TopicRegex(COSTLY)
    assert [run(ordinary, one)[0] for one in names] == [one[0] + one[-1] == "ab" for one in names]
    with pytest.raises(InvalidRegex, match="too long to match"):
        [run(costly, one) for one in names]


class Topics:
    """An engine that lists topics, and counts how often."""

    def __init__(self, names):
        self.topics = self
        self.listed, self.scans_count = [{"name": name} for name in names], 0

    def page(self, *_):
        self.scans_count += 1
        return self.listed, None

    def is_history_topic(self, _name):
        return False


async def test_scans_are_limited_and_their_rejections_are_reused(monkeypatch):
    monkeypatch.setattr(topic_regex, "GROUP_REGEX_WORK_MAX", 30_000)
    resolver = RegexResolver(engine := Topics([*random_names(500, 60), "orders"]))
    regexes = [COSTLY + "c?" * number for number in range(3 * GROUP_REGEX_SCANS_MAX)]
    scans = [asyncio.create_task(resolver.resolve(one, None)) for one in regexes]
    while not any(one.done() for one in scans):
        assert engine.scans_count <= GROUP_REGEX_SCANS_MAX
        await asyncio.sleep(0)
    assert await resolver.resolve("ord.*", None) == {"orders"}
    errors = await asyncio.gather(*scans, return_exceptions=True)
    assert {one.code for one in errors} == {ErrorCode.invalid_regular_expression}
    with pytest.raises(Rejected, match="too long to match"):
        await resolver.resolve(regexes[-1], None)
    assert engine.scans_count == len(regexes) + 1
