"""Match topic names against a regular expression in RE2 syntax, in time linear in the name.

Python's ``re`` backtracks, so one subscription could stall a node. An expression is instead compiled
to an NFA of bounded size, from which a DFA is built on demand. Topic names are ASCII, so character
classes contain only ASCII characters.
"""

import re
import string
import unicodedata
from collections.abc import Generator
from typing import Final, NamedTuple

from sprawl.limits import GROUP_REGEX_LENGTH_MAX, GROUP_REGEX_STATES_MAX, GROUP_REGEX_WORK_MAX

_ASCII: Final = frozenset(map(chr, range(128)))
_WORD_CHARACTERS: Final = frozenset(string.ascii_letters + string.digits + "_")
_PERL_CLASSES: Final = {"d": string.digits, "s": "\t\n\f\r ", "w": _WORD_CHARACTERS}
_POSIX_CLASSES: Final = {
    "alnum": string.ascii_letters + string.digits,
    "alpha": string.ascii_letters,
    "ascii": _ASCII,
    "blank": "\t ",
    "cntrl": [one for one in _ASCII if not one.isprintable()],
    "digit": string.digits,
    "graph": string.ascii_letters + string.digits + string.punctuation,
    "lower": string.ascii_lowercase,
    "print": [one for one in _ASCII if one.isprintable()],
    "punct": string.punctuation,
    "space": string.whitespace,
    "upper": string.ascii_uppercase,
    "word": _WORD_CHARACTERS,
    "xdigit": string.hexdigits,
}
# The general categories, such as "Lu", and their groups, such as "L".
_UNICODE_CLASSES: Final = {
    name: frozenset(one for one in _ASCII if unicodedata.category(one).startswith(name))
    for category in set(map(unicodedata.category, _ASCII))
    for name in (category, category[0])
}
_CONTROL_ESCAPES: Final = dict(zip("afnrtv", "\a\f\n\r\t\v", strict=True))
_ASSERTIONS: Final = {"^": "^", "$": "$", r"\A": "^", r"\z": "$", r"\b": "b", r"\B": "B"}
_REPEATS: Final = {"*": (0, None), "+": (1, None), "?": (0, 1)}
_DEPTH_MAX: Final = 50
_CACHED_STATES_MAX: Final = 100_000
# Nested groups add no states, so the limit on states does not bound the work of compiling.
_COMPILED_NODES_MAX: Final = 3 * GROUP_REGEX_STATES_MAX
_TOO_COMPLEX: Final = "it is too complex; use smaller repetition counts"

# The tokens of an expression. None of these needs backtracking.
_ASSERTION: Final = re.compile(r"[$^]|\\[AzbB]")
_REPEAT: Final = re.compile(r"(?:([*+?])|\{([0-9]++)(,([0-9]*+))?\})\??")
_FLAGS: Final = re.compile(r"\(\?([imsU]*+)(?:-([imsU]++))?([:)])")
_GROUP: Final = re.compile(r"\((?:\?P?<\w++>|(?!\?))")
_QUOTED: Final = re.compile(r"\\Q(.*?)(?:\\E|\Z)", re.DOTALL)
_NAMED_CLASS: Final = re.compile(r"\\([dswDSW])|\\([pP])(?:([A-Z])|\{(\^?)(\w++)\})")
_POSIX_CLASS: Final = re.compile(r"\[:(\^?)([a-z]++):\]")
_CHARACTER: Final = re.compile(
    r"\\x([0-9a-fA-F]{2})|\\x\{([0-9a-fA-F]{1,6})\}|\\(0[0-7]{0,2}|[1-7][0-7]{1,2})|(\\?)(.)",
    re.DOTALL,
)


class InvalidRegex(ValueError):
    """The expression is malformed, uses syntax that RE2 lacks, or exceeds a limit."""


class _Repeat(NamedTuple):
    item: _Node
    minimum: int
    maximum: int | None


class _Choice(NamedTuple):
    options: list[_Node]


type _Node = frozenset[str] | str | list[_Node] | _Repeat | _Choice
"""A character class, an assertion, a sequence, a repetition or an alternation."""


class TopicRegex:
    """A compiled expression. The constructor raises InvalidRegex."""

    def __init__(self, text: str) -> None:
        if len(text) > GROUP_REGEX_LENGTH_MAX:
            raise InvalidRegex(f"it is longer than {GROUP_REGEX_LENGTH_MAX} characters")
        # Each state has a character class, an assertion or "", and its successors. State 0 accepts.
        self._states: Final[list[tuple[frozenset[str] | str, list[int]]]] = [("", [])]
        self._compiled_count = 0
        parsed = _Parser(text).parse()
        self._start: Final = frozenset([self._compile(parsed, 0)])
        self.prefix: Final = _literal_prefix(parsed)
        """A prefix of every matching name."""
        self._transitions: Final[dict[tuple[frozenset[int], str, str], frozenset[int]]] = {}
        # Equal sets are one object, so that a cached transition compares them in constant time.
        self._state_sets: Final[dict[frozenset[int], frozenset[int]]] = {}
        self._cached_count = 0
        self._visited_count = 0

    def match(self, name: str) -> Generator[None, None, bool]:
        """Return whether the whole name matches. Yields after each step that was not cached.

        Raises InvalidRegex once all calls together have exceeded ``GROUP_REGEX_WORK_MAX``.
        """
        states, previous = self._start, ""
        for character in (*name, ""):
            key = states, previous, character
            if (following := self._transitions.get(key)) is None:
                following = self._transitions[key] = self._intern(self._step(*key))
                yield
            if not following:
                return False
            # Assertions depend only on whether the previous character is a word character.
            states, previous = following, "a" if character in _WORD_CHARACTERS else "-"
        return True

    def _intern(self, states: frozenset[int]) -> frozenset[int]:
        """Return the cached copy of a new transition's target. Empties the cache if it is full."""
        if self._cached_count > _CACHED_STATES_MAX:
            self._transitions.clear()
            self._state_sets.clear()
            self._cached_count = 0
        self._cached_count += 1 if states in self._state_sets else 1 + len(states)
        return self._state_sets.setdefault(states, states)

    def _step(self, states: frozenset[int], previous: str, character: str) -> frozenset[int]:
        """Return the states after ``character``, which is empty at the end of the name."""
        holds = {
            "",
            "b" if (previous in _WORD_CHARACTERS) != (character in _WORD_CHARACTERS) else "B",
        }
        holds |= {"" if previous else "^", "" if character else "$"}
        pending, seen, following = list(states), set(states), set[int]()
        while pending:
            condition, successors = self._states[pending.pop()]
            if isinstance(condition, frozenset):
                following.update(successors if character in condition else ())
            elif condition in holds:
                pending += (one for one in successors if one not in seen)
                seen.update(successors)
        self._visited_count += len(seen)
        if self._visited_count > GROUP_REGEX_WORK_MAX:
            raise InvalidRegex("it takes too long to match against the topic names; simplify it")
        return frozenset(following if character else seen & {0})

    def _compile(self, node: _Node, after: int) -> int:
        """Add the states that match ``node`` and continue at ``after``. Return the first one."""
        self._compiled_count += 1
        if self._compiled_count > _COMPILED_NODES_MAX:
            raise InvalidRegex(_TOO_COMPLEX)
        if isinstance(node, _Choice):
            return self._add_state("", [self._compile(option, after) for option in node.options])
        if isinstance(node, _Repeat):
            first = after
            if node.maximum is None:
                first = self._add_state("", [after])
                self._states[first][1].append(self._compile(node.item, first))
            for _ in range(node.minimum, node.maximum or 0):
                first = self._add_state("", [after, self._compile(node.item, first)])
            for _ in range(node.minimum):
                first = self._compile(node.item, first)
            return first if first != after else self._add_state("", [after])
        if isinstance(node, list):
            for item in reversed(node or [""]):
                after = self._compile(item, after)
            return after
        return self._add_state(node, [after])

    def _add_state(self, condition: frozenset[str] | str, successors: list[int]) -> int:
        if len(self._states) >= GROUP_REGEX_STATES_MAX:
            raise InvalidRegex(_TOO_COMPLEX)
        self._states.append((condition, successors))
        return len(self._states) - 1


def _literal_prefix(node: _Node) -> str:
    prefix, pending = "", [node]
    while pending:
        node = pending.pop()
        if isinstance(node, list):
            pending += reversed(node)
        elif isinstance(node, frozenset) and len(node) == 1 and node <= _ASCII:
            prefix += "".join(node)
        elif not isinstance(node, str):
            break
    return prefix


class _Parser:
    def __init__(self, text: str) -> None:
        self._text: Final = text
        self._position = 0
        self._ignores_case = False

    def parse(self) -> _Node:
        node = self._alternation(0)
        if self._position < len(self._text):
            raise self._error('unexpected ")"')
        return node

    def _alternation(self, depth: int) -> _Node:
        if depth > _DEPTH_MAX:
            raise self._error(f"more than {_DEPTH_MAX} nested groups")
        options = [self._sequence(depth)]
        while self._consume_literal("|"):
            options.append(self._sequence(depth))
        return options[0] if len(options) == 1 else _Choice(options)

    def _sequence(self, depth: int) -> _Node:
        items: list[_Node] = []
        while self._text[self._position : self._position + 1] not in ("", "|", ")"):
            if not (repeat := self._consume_pattern(_REPEAT)):
                items += self._atoms(depth)
            elif not items or isinstance(items[-1], _Repeat):
                raise self._error(f"nothing to repeat with {repeat[0][:16]!r}")
            elif repeat[1]:
                items[-1] = _Repeat(items[-1], *_REPEATS[repeat[1]])
            else:
                minimum = int(repeat[2])
                maximum = (int(repeat[4]) if repeat[4] else None) if repeat[3] else minimum
                if maximum is not None and maximum < minimum:
                    raise self._error(f"invalid repetition {repeat[0][:16]!r}")
                items[-1] = _Repeat(items[-1], minimum, maximum)
        return items

    def _atoms(self, depth: int) -> list[_Node]:
        if assertion := self._consume_pattern(_ASSERTION):
            return [_ASSERTIONS[assertion[0]]]
        if quoted := self._consume_pattern(_QUOTED):
            return [self._character_class(frozenset(one)) for one in quoted[1]]
        if self._text.startswith("(", self._position):
            return self._group(depth)
        if self._consume_literal("."):
            return [_ASCII]
        if self._consume_literal("["):
            return [self._parse_bracket_expression()]
        named = self._named_class()
        return [
            self._character_range(code := self._read_code_point(), code) if named is None else named
        ]

    def _group(self, depth: int) -> list[_Node]:
        outer = self._ignores_case
        if flags := self._consume_pattern(_FLAGS):
            self._ignores_case = (outer or "i" in flags[1]) and "i" not in (flags[2] or "")
            if flags[3] == ")":
                return []
        elif not self._consume_pattern(_GROUP):
            raise self._error("unsupported group; RE2 has no lookahead or lookbehind")
        node = self._alternation(depth + 1)
        if not self._consume_literal(")"):
            raise self._error('missing ")"')
        self._ignores_case = outer
        return [node]

    def _parse_bracket_expression(self) -> frozenset[str]:
        is_negated, start = self._consume_literal("^"), self._position
        members = frozenset[str]()
        while self._position == start or not self._consume_literal("]"):
            if posix := self._consume_pattern(_POSIX_CLASS):
                if posix[2] not in _POSIX_CLASSES:
                    raise self._error(f"unknown class {posix[0][:16]!r}")
                members |= self._character_class(
                    frozenset(_POSIX_CLASSES[posix[2]]), bool(posix[1])
                )
            elif (named := self._named_class()) is not None:
                members |= named
            else:
                first = last = self._read_code_point()
                if not self._text.startswith("-]", self._position) and self._consume_literal("-"):
                    last = self._read_code_point()
                members |= self._character_range(first, last)
        return _ASCII - members if is_negated else members

    def _named_class(self) -> frozenset[str] | None:
        if not (named := self._consume_pattern(_NAMED_CLASS)):
            return None
        if named[1]:
            return self._character_class(
                frozenset(_PERL_CLASSES[named[1].lower()]), named[1].isupper()
            )
        name = named[3] or named[5]
        if not (members := _UNICODE_CLASSES.get(name)):
            raise self._error(f"unsupported class {named[0][:16]!r}")
        return self._character_class(members, (named[2] == "P") != bool(named[4]))

    def _read_code_point(self) -> int:
        """Read one character, which may be escaped."""
        if not (found := self._consume_pattern(_CHARACTER)):
            raise self._error('missing "]"')
        if found[5] is None:
            return int(found[3], 8) if found[3] else int(found[1] or found[2], 16)
        if found[4] and found[5] in _CONTROL_ESCAPES:
            return ord(_CONTROL_ESCAPES[found[5]])
        if found[0] == "\\" or (found[4] and found[5].isalnum()):
            raise self._error(f"unsupported escape {found[0]!r}")
        return ord(found[5])

    def _character_range(self, first: int, last: int) -> frozenset[str]:
        if last < first:
            raise self._error("invalid character range")
        return self._character_class(frozenset(map(chr, range(first, min(last + 1, len(_ASCII))))))

    def _character_class(self, members: frozenset[str], is_negated: bool = False) -> frozenset[str]:
        if self._ignores_case:
            members = members.union("".join(members).swapcase())
        return _ASCII - members if is_negated else members

    def _consume_pattern(self, token: re.Pattern[str]) -> re.Match[str] | None:
        if found := token.match(self._text, self._position):
            self._position = found.end()
        return found

    def _consume_literal(self, text: str) -> bool:
        if is_found := self._text.startswith(text, self._position):
            self._position += len(text)
        return is_found

    def _error(self, reason: str) -> InvalidRegex:
        return InvalidRegex(f"{reason} at position {self._position}")
