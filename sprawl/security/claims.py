"""Map the claims of a verified JWT to the ``jwt`` rules of an auth file."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple
from typing import Final

from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rules import NO_SUBSCRIPTIONS, SUBJECT, is_prefix

JWT_PREFIX: Final = "jwt:"
"""Precedes the subject in the name of a JWT's principal."""

_SPACE_SEPARATED: Final = ("scope", "scp")
_NAME_TOKEN: Final = re.compile(r"[\w~-]+", re.ASCII)


def matches(condition: str, claims: Mapping[str, object]) -> bool:
    """Return True if the claims satisfy ``CLAIM=VALUE``. The value ``*`` accepts any value."""
    name, _, wanted = condition.partition("=")
    claim = _find_claim(claims, name)
    if isinstance(claim, str) and name in _SPACE_SEPARATED:
        claim = claim.split()
    return any(
        wanted in {"*", value if isinstance(value, str) else json.dumps(value)}
        for value in (claim if isinstance(claim, list) else [claim])
        if isinstance(value, str | int) and value != ""
    )


def may_match(condition: str, subject: str, matched: Sequence[str] | None) -> bool:
    """Like ``matches``, for a JWT of which only the subject and its earlier matches are known.

    If ``matched`` is None, a condition on any other claim may hold.
    """
    if condition.startswith("sub="):
        return matches(condition, {"sub": subject})
    return matched is None or condition in matched


def merge_rights(subject: str, expires_at_s: float, rules: Sequence[Principal]) -> Principal:
    """Combine the rights of all rules that match a JWT.

    A rule without a quota or subscription list does not lift another rule's restriction.
    """
    subscriptions = [pattern for rule in rules for pattern in rule.subscriptions]
    quotas = zip(*(astuple(rule.quotas) for rule in rules), strict=True)
    return Principal(
        name=JWT_PREFIX + subject,
        admin=any(rule.admin for rule in rules),
        monitor=any(rule.monitor for rule in rules),
        publish=_merge_topics((rule.publish for rule in rules), subject),
        read=_merge_topics((rule.read for rule in rules), subject),
        describe=_merge_topics((rule.describe for rule in rules), subject),
        manage=_merge_topics((rule.manage for rule in rules), subject),
        subscriptions=(_substitute_subject(subscriptions, subject) or NO_SUBSCRIPTIONS)
        if subscriptions
        else (),
        quotas=Quotas(*map(max, quotas)),
        expires_at_s=min([expires_at_s, *(rule.expires_at_s or expires_at_s for rule in rules)]),
        jwt_conditions=tuple(sorted(rule.name for rule in rules)),
    )


def _find_claim(claims: object, name: str) -> object:
    """Look up a claim by a dotted path, whose steps may contain dots themselves."""
    if not isinstance(claims, dict):
        return None
    if name in claims:
        return claims[name]
    parent = max((key for key in claims if name.startswith(f"{key}.")), key=len, default=None)
    return None if parent is None else _find_claim(claims[parent], name[len(parent) + 1 :])


def _merge_topics(lists: Iterable[Sequence[str]], subject: str) -> tuple[str, ...]:
    patterns = (one for each in lists for one in each if not _is_ambiguous_prefix(one, subject))
    return _substitute_subject(patterns, subject)


def _is_ambiguous_prefix(pattern: str, subject: str) -> bool:
    """Return True if the subject contains its delimiter: ``a-b-*`` lies within ``a``'s ``a-*``."""
    return is_prefix(pattern) and any(rest[0] in subject for rest in pattern.split(SUBJECT)[1:])


def _substitute_subject(patterns: Iterable[str], subject: str) -> tuple[str, ...]:
    """Substitute the subject, unless a dot or wildcard in it could reach another user's names."""
    is_safe = _NAME_TOKEN.fullmatch(subject) is not None
    expanded = {
        each.replace(SUBJECT, subject) for each in patterns if is_safe or SUBJECT not in each
    }
    return tuple(sorted(pattern for pattern in expanded if len(pattern) <= TOPIC_BYTES_MAX))
