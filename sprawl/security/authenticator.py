"""Authenticate tokens, passwords, JWTs, client certificates and tickets against an auth file."""

import hmac
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from sprawl.clock import SECOND_NS, Clock
from sprawl.errors import InvalidRequest, NotAllowed
from sprawl.security.claims import JWT_PREFIX, matches, may_match, merge_rights, referenced_claims
from sprawl.security.namespaces import ReservedNames, reserves
from sprawl.security.principal import ClaimValues, Principal
from sprawl.security.rights import ANONYMOUS, is_granted_name, may_consume, may_fetch, may_read
from sprawl.security.rules import NO_SUBSCRIPTIONS, Rule, hash_token, rules_digest
from sprawl.security.scram import Verifier
from sprawl.security.tickets import Identity, Ticket, sign_ticket, verify_ticket

if TYPE_CHECKING:
    from sprawl.security.jwt_verifier import JwtVerifier

TICKET_CHARS_MAX: Final = 4096
"""Half of a proxy's usual request line limit, which leaves space for the path and a cursor."""

_CERTIFICATE_PREFIX: Final = "cert:"


class RuleAuthenticator:
    """Implements ``principal.Authenticator`` and issues tickets.

    ``ticket_keys`` returns the keys that verify tickets, starting with the one that signs them.
    ``digest`` is equal on nodes with the same rules, JWT issuer and audience. ``scram_users`` has
    the verifiers of each user that can log in with SCRAM.
    """

    def __init__(
        self,
        rules: Collection[Rule],
        clock: Clock,
        ticket_keys: Callable[[], Sequence[bytes]],
        jwts: "JwtVerifier | None" = None,
    ) -> None:
        self._clock = clock
        self._ticket_keys = ticket_keys
        self._jwts = jwts
        self._callbacks: list[Callable[[], None]] = []
        self.digest = ""
        self.use_rules(rules)

    def use_rules(self, rules: Collection[Rule]) -> None:
        """Replace all rules."""
        self._rules = {(rule.kind, rule.name): rule for rule in rules}
        self._rules_by_token_hash = {rule.sha256: rule for rule in rules if rule.sha256}
        self.scram_users = {rule.name: rule.verifiers for rule in rules if rule.verifiers}
        self._jwt_conditions = [rule.name for rule in rules if rule.kind == "jwt"]
        self._reserved = ReservedNames(
            pattern for rule in rules for pattern in rule.principal.subscriptions
        )
        issuer = () if self._jwts is None else (self._jwts.issuer, self._jwts.audience)
        self.digest = rules_digest(rules, *issuer)
        self.notify_change()

    def on_change(self, callback: Callable[[], None]) -> None:
        """Register a callback for changes to the rules or the JWT keys."""
        self._callbacks.append(callback)

    def notify_change(self) -> None:
        """Report that earlier results may be outdated."""
        for callback in self._callbacks:
            callback()

    def authenticate_token(self, token: str) -> Principal | None:
        """Authenticate a bearer token or JWT."""
        identity = self._identify(token)
        return None if identity is None else self._resolve_principal(identity)

    def find_verifier(self, mechanism: str, user: str) -> Verifier:
        """Return a user's SCRAM verifier, or a mock that hides that there is none."""
        found = (one for one in self.scram_users.get(user, ()) if one.mechanism == mechanism)
        return next(found, Verifier.mock(mechanism, user, self._ticket_keys()[0]))

    def authenticate_scram(self, user: str, stored_key: bytes) -> Principal | None:
        """Authenticate the StoredKey that was computed from a client's SCRAM proof."""
        rule = self._active_rule("token", user)
        if rule and any(hmac.compare_digest(one.stored_key, stored_key) for one in rule.verifiers):
            return rule.principal
        return None

    def authenticate_certificate(self, name: str) -> Principal | None:
        """Authenticate the name in a verified client certificate."""
        return self._resolve_principal(Identity("certificate", name))

    def authenticate_ticket(self, ticket: str, *, redeemed: bool = False) -> Principal | None:
        """Authenticate a ticket. If it is ``redeemed``, only its issuer must still be valid."""
        verified = verify_ticket(ticket, self._ticket_keys())
        if verified is None or (not redeemed and self._has_passed(verified.expires_at_s)):
            return None
        issuer = self._resolve_principal(verified.issuer)
        if issuer is None or not _may_issue(issuer, verified):
            return None
        return Principal(
            name=issuer.name,
            read=tuple(topic for topic in verified.topics if may_read(issuer, topic)),
            fetch=tuple(topic for topic in verified.topics if not may_read(issuer, topic)),
            subscriptions=(verified.subscription,) if verified.subscription else NO_SUBSCRIPTIONS,
            quotas=issuer.quotas,
            expires_at_s=issuer.expires_at_s,
        )

    def issue_ticket(
        self, caller: Principal, token: str, topics: Sequence[str], subscription: str, ttl_s: float
    ) -> tuple[str, float]:
        """Return a ticket and its expiry. Raises NotAllowed if it exceeds the caller's rights.

        ``token`` is the caller's bearer token, unless a certificate identified the caller.
        """
        identity = (
            Identity("certificate", caller.name.removeprefix(_CERTIFICATE_PREFIX))
            if caller.name.startswith(_CERTIFICATE_PREFIX)
            else self._identify(token)
        )
        if identity is None or self._resolve_principal(identity) != caller:
            raise NotAllowed("the credential is no longer valid", code="unauthenticated")
        expires_at_s = self._clock.now_ns() / SECOND_NS + ttl_s
        expires_at_s = min(expires_at_s, caller.expires_at_s or expires_at_s)
        ticket = Ticket(identity, tuple(topics), subscription, expires_at_s)
        if not _may_issue(caller, ticket):
            raise NotAllowed("a ticket cannot grant more than the caller itself may read")
        text = sign_ticket(ticket, self._ticket_keys()[0])
        if len(text) > TICKET_CHARS_MAX:
            raise InvalidRequest(
                f"the ticket would exceed {TICKET_CHARS_MAX} characters; list fewer topics",
                code="invalid_member",
                location="/topics",
            )
        return text, expires_at_s

    def is_reserved_by_others(self, caller: Principal, topic: str) -> bool:
        """Return True if a dead-letter topic is among those that another rule reads or manages."""
        own = _rule_key(caller.name)
        others = (rule.principal for key, rule in self._rules.items() if key != own)
        return any(
            reserves(pattern, topic)
            for one in others
            for pattern in one.read + one.fetch + one.manage
        )

    def is_granted_to_others(self, caller: Principal, name: str) -> bool:
        """Return True if a subscription or group name was granted, but not to the caller."""
        return name in self._reserved and not is_granted_name(caller, name)

    def is_revoked(self, user: str) -> bool:
        """Return True if no valid rule can apply to a principal's name."""
        return self.current_rights(user) is ANONYMOUS

    def current_rights(
        self,
        user: str,
        jwt_conditions: Sequence[str] | None = None,
        jwt_claims: ClaimValues | None = None,
    ) -> Principal:
        """Return the rights of a principal's name under the current rules; none if it is revoked.

        Without the principal's ``jwt_conditions``, the result for a JWT is an upper bound,
        except that it covers no topic whose name depends on unknown ``jwt_claims``.
        """
        if not user.startswith(JWT_PREFIX):
            rule = self._active_rule(*_rule_key(user))
            return ANONYMOUS if rule is None else rule.principal
        subject = user.removeprefix(JWT_PREFIX)
        granted = [
            rule.principal
            for condition in self._jwt_conditions
            if may_match(condition, subject, jwt_conditions)
            and (rule := self._active_rule("jwt", condition))
        ]
        return merge_rights(subject, math.inf, granted, jwt_claims) if granted else ANONYMOUS

    def _identify(self, token: str) -> Identity | None:
        if rule := self._rules_by_token_hash.get(hash_token(token)):
            return Identity("token", rule.name, _fingerprint(rule))
        if self._jwts is None or token.count(".") != 2 or not (jwt := self._jwts.verify(token)):
            return None
        conditions = tuple(each for each in self._jwt_conditions if matches(each, jwt.claims))
        rules = (self._rules["jwt", condition].principal for condition in conditions)
        claims = referenced_claims(rules, jwt.claims)
        return Identity(
            "jwt", jwt.subject, jwt.key.fingerprint, conditions, jwt.expires_at_s, claims
        )

    def _resolve_principal(self, identity: Identity) -> Principal | None:
        """Return the current rights of a credential, or None if it is revoked or expired."""
        if identity.kind == "jwt":
            return self._resolve_jwt(identity)
        rule = self._active_rule(identity.kind, identity.name)
        if rule is None:
            return None
        if rule.kind == "certificate":
            return replace(rule.principal, name=_CERTIFICATE_PREFIX + rule.name)
        return rule.principal if identity.fingerprint == _fingerprint(rule) else None

    def _resolve_jwt(self, identity: Identity) -> Principal | None:
        if self._has_passed(identity.expires_at_s):
            return None
        if self._jwts is None or not self._jwts.has_key(identity.fingerprint):
            return None
        rules = (self._active_rule("jwt", condition) for condition in identity.conditions)
        rights = [rule.principal for rule in rules if rule is not None]
        return merge_rights(identity.name, identity.expires_at_s, rights, identity.claims)

    def _active_rule(self, kind: str, name: str) -> Rule | None:
        rule = self._rules.get((kind, name))
        return None if rule is None or self._has_passed(rule.principal.expires_at_s) else rule

    def _has_passed(self, time_s: float | None) -> bool:
        return time_s is not None and self._clock.now_ns() / SECOND_NS >= time_s


def _rule_key(user: str) -> tuple[str, str]:
    """Return the kind and name of the rule that defines a token's or certificate's principal."""
    if user.startswith(_CERTIFICATE_PREFIX):
        return "certificate", user.removeprefix(_CERTIFICATE_PREFIX)
    return "token", user


def _fingerprint(rule: Rule) -> str:
    """Distinguish a token from a later one with the same name."""
    return hash_token(rule.sha256)[:16]


def _may_issue(issuer: Principal, ticket: Ticket) -> bool:
    if ticket.subscription:
        return may_consume(issuer, ticket.subscription, ticket.topics)
    return all(may_fetch(issuer, topic) for topic in ticket.topics)
