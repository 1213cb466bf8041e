"""Map the subject of a client certificate to a user name, by Kafka's rules (KIP-371).

The text has the syntax of ``ssl.principal.mapping.rules``: a comma-separated list of ``DEFAULT`` and
``RULE:pattern/replacement/``, which may end in ``L`` or ``U``. The first rule that matches applies.
"""

import re
import warnings
from typing import Final, NamedTuple

from sprawl.security.subjects import is_subject

_NEXT_RULE: Final = re.compile(
    r"(?:DEFAULT|RULE:(?P<pattern>(?:\\.|[^\\/])*)/(?P<replacement>(?:\\.|[^\\/])*)/(?P<case>[LU]?))"
    r"\s*(?:,|\Z)"
)
_SEPARATORS: Final = ", \t\r\n"
# An escape, which is kept, or the start of a named group in Java's syntax.
_JAVA_NAMED_GROUP: Final = re.compile(r"(\\.)|\(\?<(?=[A-Za-z])")
_REPLACEMENT_TOKEN: Final = re.compile(r"\\(?P<escaped>.)|\$(?P<number>\d+)|\$\{(?P<name>\w+)\}|.")


class _Rule(NamedTuple):
    pattern: re.Pattern[str]
    template: str
    case: str

    def apply(self, subject: str) -> str | None:
        if not self.pattern.fullmatch(subject):
            return None
        name = self.pattern.sub(self.template, subject)
        return {"L": name.lower(), "U": name.upper()}.get(self.case, name)


class PrincipalMapping:
    """A list of mapping rules. The constructor raises ValueError for an invalid one."""

    def __init__(self, text: str = "DEFAULT") -> None:
        # None is the rule DEFAULT.
        self._rules: Final[list[_Rule | None]] = []
        while text := text.lstrip(_SEPARATORS):
            if (found := _NEXT_RULE.match(text)) is None:
                raise ValueError(
                    f"invalid rule at {text[:80]!r}; use DEFAULT or RULE:pattern/replacement/, "
                    "optionally followed by L or U"
                )
            self._rules.append(None if found["pattern"] is None else _compile_rule(found))
            text = text[found.end() :]

    def map_subject(self, subject: str) -> str | None:
        """Return the user name for a subject, or None if no rule matches."""
        for rule in self._rules:
            if (name := subject if rule is None else rule.apply(subject)) is not None:
                return name
        return None

    def may_yield(self, name: str) -> bool:
        """Return False if no subject can have this user name."""
        return any(rule is not None or is_subject(name) for rule in self._rules)


def _compile_rule(found: re.Match[str]) -> _Rule:
    source = _JAVA_NAMED_GROUP.sub(lambda one: one[1] or "(?P<", found["pattern"])
    try:
        with warnings.catch_warnings():
            # Python only warns about Java's nested character classes, and reads them differently.
            warnings.simplefilter("error", FutureWarning)
            pattern = re.compile(source, re.ASCII)
    except (re.error, FutureWarning) as error:
        raise ValueError(f"pattern {found['pattern']!r} is not supported: {error}") from None
    tokens = _REPLACEMENT_TOKEN.finditer(found["replacement"])
    return _Rule(pattern, "".join(_convert_token(one, pattern) for one in tokens), found["case"])


def _convert_token(token: re.Match[str], pattern: re.Pattern[str]) -> str:
    """Convert one element of a Java replacement to the syntax of ``re.sub``."""
    if (name := token["name"]) is not None:
        if name not in pattern.groupindex:
            raise ValueError(f"the replacement refers to the unknown group {name!r}")
        return rf"\g<{name}>"
    if (digits := token["number"]) is None:
        return (token["escaped"] or token[0]).replace("\\", "\\\\")
    # The reference is the longest prefix that names a group. Without one, Kafka keeps the text.
    for length in range(len(digits), 0, -1):
        if (number := int(digits[:length])) <= pattern.groups:
            return rf"\g<{number}>{digits[length:]}"
    return token[0]
