"""Parse and format the rules of an auth file.

Each line is ``KIND NAME OPTION...``; see ``docs/reference/authentication.md``. Errors name the
line but never quote a token, a hash or a verifier.
"""

import hashlib
import re
import secrets
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Final

from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.security import placeholders
from sprawl.security.principal import Principal, Quotas
from sprawl.security.redaction import TOKEN_PREFIX
from sprawl.security.scram import HASH_NAMES, Verifier
from sprawl.system.clock import SECOND_NS, rfc3339
from sprawl.util.text import BOOLEANS, BYTE_ORDER_MARK, bare_time
from sprawl.util.units import parse_bytes, parse_integer

KINDS: Final = ("token", "certificate", "jwt")
PREVIOUS_SUFFIX: Final = ".previous"
"""Ends the name of the line that keeps a rotated token valid for the overlap."""

NO_SUBSCRIPTIONS: Final = ("!",)
"""A subscription list that matches no valid name. An empty list would allow all of them."""
QUOTA_MAX: Final = 2**53 - 1
NAME_CHARS_MAX: Final = 255

_LIST_OPTIONS: Final = ("publish", "read", "fetch", "describe", "manage", "subscription")
_FLAG_OPTIONS: Final = ("admin", "monitor")
_QUOTAS: Final = {
    "request-rate": "requests_per_s",
    "publish-rate": "publish_bytes_per_s",
    "connections": "connections",
    "read-rate": "read_bytes_per_s",
    "partitions": "partitions",
    "stored-bytes": "stored_bytes",
}
_SCRAM_OPTIONS: Final = {mechanism.lower(): mechanism for mechanism in HASH_NAMES}
_OPTIONS: Final = (*_FLAG_OPTIONS, *_LIST_OPTIONS, *_QUOTAS, "expires", *_SCRAM_OPTIONS, "sha256")
_TOKEN_NAME: Final = re.compile(r"\w[\w.@+-]*")
# Kafka allows more characters. The excluded prefixes are those of other kinds of principal.
_SCRAM_USER_NAME: Final = re.compile(r"(?!cert:|jwt:)\w[\w.@+/:=,-]*(?<![=,])")
_TOPIC_PATTERN: Final = re.compile(r"(?:(?:[\w~-]+|\*)\.)*(?:[\w~-]+\*?|\*|>)", re.ASCII)
_SUBSCRIPTION_PATTERN: Final = re.compile(r"[\w~.*:/@+-]+", re.ASCII)
_USER_ID_COMMENT: Final = re.compile(r"\s# id=([0-9a-f]{16})\b")
_SECRET_LIKE_PATTERN: Final = re.compile(r"[A-Za-z0-9_-]{40,}")
# A quoted string, a comment, or a separator with the spaces around it.
_RULE_TOKEN_PATTERN: Final = re.compile(
    r"""("[^"]*"|'[^']*')|(?<!\S)#.*|\s*([=,])\s*(?![\s#])|\s+"""
)


@dataclass(frozen=True, slots=True)
class Rule:
    """The rights of one token, certificate name or JWT claim.

    A token has a ``sha256``, SCRAM ``verifiers`` or both. A chosen password has only verifiers.
    ``user_id`` tells a new user from a rotated one. It is in a comment, which every release accepts.
    """

    kind: str
    principal: Principal
    sha256: str = ""
    verifiers: tuple[Verifier, ...] = ()
    user_id: str = ""

    @property
    def name(self) -> str:
        return self.principal.name

    def options(self) -> Iterator[str]:
        """Yield the options as they are written in the file, except for the hash and verifiers."""
        principal = self.principal
        yield from (flag for flag in _FLAG_OPTIONS if getattr(principal, flag))
        lists = (
            principal.publish,
            principal.read,
            principal.fetch,
            principal.describe,
            principal.manage,
            principal.subscriptions,
        )
        for option, patterns in zip(_LIST_OPTIONS, lists, strict=True):
            if patterns:
                yield f"{option}={','.join(patterns)}"
        quotas = asdict(principal.quotas)
        yield from (f"{option}={quotas[key]}" for option, key in _QUOTAS.items() if quotas[key])
        if principal.expires_at_s is not None:
            yield f"expires={rfc3339(int(principal.expires_at_s) * SECOND_NS)}"

    def line(self) -> str:
        """Format the rule. Credentials come last, so a truncated line cannot lose a restriction."""
        verifiers = [f"{one.mechanism.lower()}={one.format()}" for one in self.verifiers]
        digest = [f"sha256={self.sha256}"] if self.sha256 else []
        comment = [f"# id={self.user_id}"] if self.user_id else []
        words = self.kind, shlex.quote(self.name), *self.options(), *verifiers, *digest, *comment
        return " ".join(words)


def generate_token() -> str:
    """Return a new token with 256 random bits."""
    return TOKEN_PREFIX + secrets.token_urlsafe(32)


def generate_user_id() -> str:
    """Return a new ``Rule.user_id``."""
    return secrets.token_hex(8)


def hash_token(token: str) -> str:
    """Return the stored form of a token. Tokens are random, so a slow hash would add nothing."""
    return hashlib.sha256(token.encode("utf-8", "replace")).hexdigest()


def token_id(sha256: str) -> str:
    """Return a public id that distinguishes a token from a later one with the same name."""
    return hash_token(sha256)[:16]


def rules_digest(rules: Iterable[Rule], *settings: str) -> str:
    """Return a short digest that ignores comments, spacing and the order of rules."""
    lines = sorted(replace(rule, user_id="").line() for rule in rules)
    return hash_token("\n".join([*lines, *settings]))[:16]


def parse_rules(text: str) -> dict[int, Rule]:
    """Return the rules by line number. Raises ValueError that names the first invalid line."""
    rules: dict[int, Rule] = {}
    names: dict[tuple[str, str], int] = {}
    hashes: dict[str, int] = {}
    used_placeholders: dict[tuple[str, str], str] = {}
    for number, line in enumerate(text.split("\n"), 1):
        try:
            if not (words := _split(line)):
                continue
            rule = rules[number] = _parse_rule(words, _find_user_id(line))
            if (first := names.setdefault((rule.kind, rule.name), number)) != number:
                raise ValueError(f"{rule.kind} {rule.name!r} is already defined on line {first}")
            if rule.sha256 and (first := hashes.setdefault(rule.sha256, number)) != number:
                raise ValueError(f"the token on line {first} has the same sha256")
            _register_placeholders(rule.principal, used_placeholders)
        except ValueError as error:
            raise ValueError(
                f"line {number}: {_SECRET_LIKE_PATTERN.sub('***', str(error))[:300]}"
            ) from None
    return rules


def check_rule(rule: Rule) -> None:
    """Raise ValueError if the rule's name or one of its patterns is invalid."""
    if not (0 < len(rule.name) <= NAME_CHARS_MAX and rule.name.isprintable()):
        raise ValueError(f"a name must have 1 to {NAME_CHARS_MAX} printable characters")
    if rule.verifiers and not _SCRAM_USER_NAME.fullmatch(rule.name):
        raise ValueError(
            f"user name {rule.name!r} may contain only letters, digits and _.@+-, with /:=, "
            "between them, and may not start with cert: or jwt:"
        )
    if rule.kind == "token" and not rule.verifiers and not _TOKEN_NAME.fullmatch(rule.name):
        raise ValueError(f"token name {rule.name!r} may contain only letters, digits and _.@+-")
    if rule.kind == "jwt" and not all(rule.name.partition("=")):
        raise ValueError(f"expected CLAIM=VALUE after jwt, not {rule.name!r}")
    check_patterns(rule.principal, has_placeholders=rule.kind == "jwt")


def check_patterns(principal: Principal, *, has_placeholders: bool = False) -> None:
    """Raise ValueError if one of a principal's patterns is invalid."""

    def example(pattern: str) -> str:
        return placeholders.fill(pattern, "x") if has_placeholders else pattern

    for pattern in principal.topic_patterns:
        if not is_topic_pattern(example(pattern)):
            raise ValueError(
                f"{pattern!r} is not a topic or pattern such as orders, orders.*, orders.> or orders-*"
            )
        placeholders.check_delimiters(pattern, is_topic=True)
    quotas = principal.quotas
    if (quotas.partitions or quotas.stored_bytes) and placeholders.claim_names(principal.manage):
        raise ValueError("partitions and stored-bytes need manage patterns without claims")
    for pattern in principal.subscriptions:
        if not _SUBSCRIPTION_PATTERN.fullmatch(example(pattern)):
            raise ValueError(f"{pattern!r} is not a subscription name or pattern such as billing-*")
        placeholders.check_delimiters(pattern, is_topic=False)


def is_topic_pattern(text: str) -> bool:
    """Return True for a valid topic name, pattern or prefix."""
    return len(text) <= TOPIC_BYTES_MAX and _TOPIC_PATTERN.fullmatch(text) is not None


def parse_time(text: str) -> int:
    """Parse an ISO 8601 date or time, by default in UTC, as Unix time."""
    try:
        time = datetime.fromisoformat(bare_time(text).upper())
        return int(time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC).timestamp())
    except ValueError, OverflowError:
        raise ValueError(
            f"{text!r} is not a date or time such as 2030-01-31 or 2030-01-31T12:00:00Z"
        ) from None


def _register_placeholders(principal: Principal, used: dict[tuple[str, str], str]) -> None:
    """Raise ValueError if another placeholder follows the same text, since their values can be equal."""
    lists = {"topics": principal.topic_patterns, "subscriptions": principal.subscriptions}
    for kind, patterns in lists.items():
        for prefix, placeholder in placeholders.positions(patterns):
            if (other := used.setdefault((kind, prefix), placeholder)) != placeholder:
                raise ValueError(
                    f"{prefix}{placeholder} and {prefix}{other} could give two users the same "
                    f"{kind}; use a separate prefix for each"
                )


def _split(line: str) -> list[str]:
    """Split a line into words, allowing quotes, a comment, and spaces around ``=`` and ``,``."""
    # Concatenated files can have a byte order mark on any line, and an edit keeps it.
    line = _RULE_TOKEN_PATTERN.sub(
        lambda match: match[1] or match[2] or " ", line.lstrip(BYTE_ORDER_MARK)
    )
    if re.search("[\0\udc80-\udcff]", line):
        raise ValueError("the text is not valid UTF-8; save the file as UTF-8")
    return shlex.split(line) if "'" in line or '"' in line else line.split()


def _find_user_id(line: str) -> str:
    return found[1] if (found := _USER_ID_COMMENT.search(line)) else ""


def _parse_rule(words: list[str], user_id: str) -> Rule:
    kind = words[0].lower()
    if kind not in KINDS or len(words) < 2:
        raise ValueError("expected token NAME, certificate NAME or jwt CLAIM=VALUE")
    options = _parse_options(words[2:])
    sha256 = options.get("sha256", "").lower()
    verifiers = tuple(
        Verifier.parse(mechanism, options[option])
        for option, mechanism in _SCRAM_OPTIONS.items()
        if option in options
    )
    if kind == "token" and (sha256 or not verifiers) and not re.fullmatch("[0-9a-f]{64}", sha256):
        raise ValueError("a token needs sha256= with 64 hex digits; use sprawlctl token create")
    if kind != "token" and (sha256 or verifiers):
        raise ValueError("sha256 and SCRAM verifiers apply only to tokens")
    publish, read, fetch, describe, manage, subscriptions = (
        tuple(sorted({item.strip() for item in options[name].split(",")}))
        if name in options
        else ()
        for name in _LIST_OPTIONS
    )
    quotas = {key: _parse_quota(name, options.get(name, "0")) for name, key in _QUOTAS.items()}
    principal = Principal(
        name=words[1],
        admin=_parse_flag("admin", options),
        monitor=_parse_flag("monitor", options),
        publish=publish,
        read=read,
        fetch=fetch,
        describe=describe,
        manage=manage,
        subscriptions=subscriptions,
        quotas=Quotas(**quotas),
        expires_at_s=parse_time(options["expires"]) if "expires" in options else None,
    )
    rule = Rule(kind, principal, sha256, verifiers, user_id)
    check_rule(rule)
    return rule


def _parse_options(words: list[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    for word in words:
        written, equals, value = word.partition("=")
        name = written.lower().replace("_", "-").removeprefix("--")
        if name not in _OPTIONS:
            raise ValueError(f"unknown option {written!r}; use {', '.join(_OPTIONS)}")
        if name in _FLAG_OPTIONS and not equals:
            value = "true"
        if not value:
            raise ValueError(f"{name} needs a value, as in {name}=VALUE")
        if name in options and name not in _LIST_OPTIONS:
            raise ValueError(f"{name} is given twice")
        options[name] = f"{options[name]},{value}" if name in options else value
    return options


def _parse_flag(name: str, options: dict[str, str]) -> bool:
    text = options.get(name, "false")
    if text.lower() not in BOOLEANS:
        raise ValueError(f"{name} must be true or false, not {text!r}")
    return BOOLEANS[text.lower()]


def _parse_quota(name: str, text: str) -> int:
    parse = parse_bytes if "bytes" in _QUOTAS[name] else parse_integer
    try:
        value = parse(text.removesuffix("/s"))
    except ValueError as error:
        raise ValueError(f"{name} {text!r} {error}") from None
    if not 0 <= value <= QUOTA_MAX:
        raise ValueError(f"{name} {text!r} is not between 0 and {QUOTA_MAX}")
    return value
