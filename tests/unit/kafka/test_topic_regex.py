"""Regular expressions agree with Python's on their common syntax, and never backtrack."""

import random
import re

import pytest

from sprawl.kafka.groups.topic_regex import InvalidRegex, TopicRegex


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
