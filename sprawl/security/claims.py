"""Map the claims of a verified JWT to the ``jwt`` rules of an auth file."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple
from typing import Final

from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.security import placeholders
from sprawl.security.principal import ClaimValues, Principal, Quotas
from sprawl.security.rules import NO_SUBSCRIPTIONS

JWT_PREFIX: Final = "jwt:"
"""Precedes the subject in the name of a JWT's principal."""

_SPACE_SEPARATED: Final = ("scope", "scp")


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


def referenced_claims(rules: Iterable[Principal], claims: Mapping[str, object]) -> ClaimValues:
    """Return the usable values of the claims, other than ``sub``, in the patterns of ``rules``."""
    patterns = (one for rule in rules for one in rule.topic_patterns + rule.subscriptions)
    values = []
    for name in sorted(placeholders.claim_names(patterns) - {"sub"}):
        claim = _find_claim(claims, name)
        text = str(claim) if type(claim) in {str, int} else ""
        if 0 < len(text) <= TOPIC_BYTES_MAX and text.isprintable():
            values.append((name, text))
    return tuple(values)


def merge_rights(
    subject: str,
    expires_at_s: float,
    rules: Sequence[Principal],
    claims: ClaimValues | None = (),
) -> Principal:
    """Combine the rights of all rules that match a JWT.

    A rule without a quota or subscription list does not lift another rule's restriction.

    If the ``claims`` are unknown (None), a topic pattern that needs one is kept but matches no topic,
    and such a subscription pattern matches every value.
    """
    values = dict(claims or ()) | {"sub": subject}

    def expand(pattern: str, is_topic: bool) -> str | None:
        if claims is None and placeholders.claim_names([pattern]) - {"sub"}:
            return pattern if is_topic else placeholders.fill(pattern, "*")
        return placeholders.expand(pattern, values, is_topic=is_topic)

    def merge(lists: Iterable[Sequence[str]], *, is_topic: bool = True) -> tuple[str, ...]:
        expanded = {expand(pattern, is_topic) for patterns in lists for pattern in patterns}
        return tuple(sorted(one for one in expanded if one and len(one) <= TOPIC_BYTES_MAX))

    subscriptions = [pattern for rule in rules for pattern in rule.subscriptions]
    quotas = zip(*(astuple(rule.quotas) for rule in rules), strict=True)
    return Principal(
        name=JWT_PREFIX + subject,
        admin=any(rule.admin for rule in rules),
        monitor=any(rule.monitor for rule in rules),
        publish=merge(rule.publish for rule in rules),
        read=merge(rule.read for rule in rules),
        fetch=merge(rule.fetch for rule in rules),
        describe=merge(rule.describe for rule in rules),
        manage=merge(rule.manage for rule in rules),
        subscriptions=(merge([subscriptions], is_topic=False) or NO_SUBSCRIPTIONS)
        if subscriptions
        else (),
        quotas=Quotas(*map(max, quotas)),
        expires_at_s=min([expires_at_s, *(rule.expires_at_s or expires_at_s for rule in rules)]),
        jwt_conditions=tuple(sorted(rule.name for rule in rules)),
        jwt_claims=claims or (),
    )


def _find_claim(claims: object, name: str) -> object:
    """Look up a claim by a dotted path, whose steps may contain dots themselves."""
    if not isinstance(claims, dict):
        return None
    if name in claims:
        return claims[name]
    parent = max((key for key in claims if name.startswith(f"{key}.")), key=len, default=None)
    return None if parent is None else _find_claim(claims[parent], name[len(parent) + 1 :])
