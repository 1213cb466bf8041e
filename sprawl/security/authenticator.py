"""Authenticate tokens, passwords, JWTs, client certificates and tickets.

A user is defined in the auth file or in the cluster. If both have a name, the file applies.
"""

import hmac
import math
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from sprawl.errors import InvalidRequest, NotAllowed, Unavailable
from sprawl.limits import CREDENTIAL_EXPIRY_WARN_S
from sprawl.security.acls import ALL_USERS, AclSet
from sprawl.security.claims import JWT_PREFIX, matches, may_match, merge_rights, referenced_claims
from sprawl.security.forwarding import PrincipalForwarding
from sprawl.security.policy import AccessPolicy
from sprawl.security.principal import ClaimValues, Principal, TicketJob, with_acls, with_denials
from sprawl.security.principal_mapping import PrincipalMapping
from sprawl.security.rights import ANONYMOUS, is_granted_name, may_consume, may_fetch, may_read
from sprawl.security.rules import (
    NO_SUBSCRIPTIONS,
    PREVIOUS_SUFFIX,
    Rule,
    hash_token,
    rules_digest,
    token_id,
)
from sprawl.security.scram import Verifier
from sprawl.security.tickets import Identity, Ticket, sign_ticket, verify_ticket
from sprawl.security.topic_quotas import TopicQuotaIndex
from sprawl.security.user_index import Expiring, UserIndex
from sprawl.security.users import (
    ANONYMOUS_USER,
    CERTIFICATE_PREFIX,
    PreviousSecret,
    UserRecord,
    record_of_rule,
)
from sprawl.system.clock import SECOND_NS, Clock

if TYPE_CHECKING:
    from sprawl.security.jwt_verifier import JwtVerifier

TICKET_CHARS_MAX: Final = 4096
"""Half of a proxy's usual request line limit, which leaves space for the path and a cursor."""
_USER_ID_CLAIM: Final = "$user_id"


def users_unavailable() -> Unavailable:
    """Build the retryable error of a node that cannot tell whether a user exists."""
    detail = (
        "this node cannot get the cluster's users from the coordinator; "
        "retry, or use an admin credential from the auth file"
    )
    return Unavailable(detail, retry_after_s=1)


class RuleAuthenticator:
    """Maps credentials to principals, and issues tickets.

    The methods run on the event loop and must not block. They return None for an unknown, revoked
    or expired credential. Callers cache a principal until it expires or a change is reported, and
    then authenticate the same credential again. Requests in progress end if the result has lost a
    right.

    ``ticket_keys`` returns the keys that verify tickets, starting with the one that signs them.
    ``digest`` is equal on nodes with the same rules, JWT issuer and audience. ``scram_users`` has
    the verifiers of each user that can log in with SCRAM. The cluster's users can log in only
    while ``has_current_users`` is set. Until ``has_loaded_users`` is, neither can any credential to
    which a Deny among them could apply. ``principal_mapping`` is None without client certificates.
    ``on_removal`` gets the name of each user that has just lost its last credential. During that
    call, ``is_replaced`` still compares with the id of the removed line.
    """

    def __init__(
        self,
        rules: Collection[Rule],
        clock: Clock,
        ticket_keys: Callable[[], Sequence[bytes]],
        jwts: JwtVerifier | None = None,
        *,
        principal_mapping: PrincipalMapping | None = None,
    ) -> None:
        self._principal_mapping: Final = principal_mapping
        self._clock = clock
        self._ticket_keys = ticket_keys
        self._jwts = jwts
        self._callbacks: list[Callable[[], None]] = []
        self.on_removal: Callable[[str], None] = lambda _: None
        self.file_users: Mapping[str, UserRecord] = {}
        self.digest = ""
        self._cluster_index: Final = UserIndex()
        self.users: Final[Mapping[str, UserRecord]] = self._cluster_index.records
        # False while the node lacks the cluster's users, so an unknown credential may be valid.
        self.has_current_users = self.has_loaded_users = True
        self.topic_quotas: Final = TopicQuotaIndex()
        self.policy: Final = AccessPolicy()
        self.forwarding: Final = PrincipalForwarding(self.policy)
        self.use_rules(rules)

    @property
    def shared_acls(self) -> AclSet:
        """The bindings of ``User:*``. They still apply while the users are not current."""
        return self._cluster_index.acl_set(ALL_USERS)

    @property
    def is_refreshing_keys(self) -> bool:
        """Whether the JWT keys are being fetched, so a rejected JWT may soon be valid."""
        return self._jwts is not None and self._jwts.key_set.is_refreshing

    def use_rules(self, rules: Collection[Rule]) -> None:
        """Replace all rules of the auth file."""
        index = self._file_index = UserIndex()
        for rule in rules:
            (index.reserve if rule.kind == "jwt" else index.add)(record_of_rule(rule))
        self.indexes = index, self._cluster_index
        self._jwt_rules = {rule.name: rule for rule in rules if rule.kind == "jwt"}
        removed = self.file_users.keys() - index.records.keys()
        self.file_users = index.records
        self.scram_users: Mapping[str, tuple[Verifier, ...]] = ChainMap(
            index.verifiers, self._cluster_index.verifiers
        )
        self.topic_quotas.use_file(map(record_of_rule, rules))
        issuer = () if self._jwts is None else (self._jwts.issuer, self._jwts.audience)
        self.digest = rules_digest(rules, *issuer)
        for name in removed:
            self._report_removal(name)
        self._user_ids = {rule.name: rule.user_id for rule in rules if rule.kind == "token"}
        self.notify_change()

    def put_user(self, name: str, record: UserRecord | None) -> None:
        """Replace or remove one of the cluster's users. Call ``notify_change`` afterwards."""
        had_user = self.has_user(name)
        self._cluster_index.remove(name)
        if record is not None:
            self._cluster_index.add(record)
        self.topic_quotas.put_user(name, record)
        if name == ALL_USERS:
            self.forwarding.add_shared(self.shared_acls)
        elif had_user:
            self._report_removal(name)

    def has_record(self, name: str) -> bool:
        """Return True if the auth file or the cluster has this name, even without a credential."""
        return name in self.file_users or name in self.users

    def has_user(self, name: str) -> bool:
        """Return True if the auth file or the cluster has a credential with this name."""
        record = self.file_users.get(name) or self.users.get(name)
        return record is not None and self.may_log_in(record)

    def may_log_in(self, record: UserRecord) -> bool:
        """Return True if a secret or a certificate selects a record, even one that has expired."""
        is_stored = record != UserRecord(record.name) or record.name in self.file_users
        return is_stored and (record.has_credential or self._is_mapped(record.name))

    def identifying_claims(self, name: str) -> ClaimValues:
        """Return the claims that tell a token of the auth file from later ones with its name."""
        return ((_USER_ID_CLAIM, self._user_ids[name]),) if name in self._user_ids else ()

    def is_replaced(self, name: str, claims: ClaimValues | None) -> bool:
        """Return True if the auth file has recreated a user since it had these claims."""
        current = self._user_ids.get(name)
        return bool(current and claims and dict(claims).get(_USER_ID_CLAIM) != current)

    def _report_removal(self, name: str) -> None:
        # A user that moves from the file to the cluster is in both for a while.
        if self.has_loaded_users and not self.has_user(name):
            self.on_removal(name)

    def find_token_owner(self, sha256: str) -> str | None:
        """Return the name of the user that has or had a token, even if it is no longer valid."""
        in_file = self._file_index.names_by_token_hash.get(sha256)
        return in_file or self._cluster_index.names_by_token_hash.get(sha256)

    def expiring_users(self) -> Expiring:
        """Count the users that expire soon, and find the first."""
        now_s = math.ceil(self._clock.now_ns() / SECOND_NS)
        period_s = range(now_s, now_s + CREDENTIAL_EXPIRY_WARN_S)
        in_file = self._file_index.expiring(period_s, {})
        stored = self._cluster_index.expiring(period_s, self.file_users)
        first = min(filter(None, (in_file.first, stored.first)), default=None)
        return Expiring(in_file.users_count + stored.users_count, first)

    @property
    def users_with_older_secrets(self) -> Collection[str]:
        """The names of the cluster's users whose passwords were not all replaced together."""
        return self._cluster_index.names_with_older_secrets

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

    def may_be_password(self, secret: str) -> bool:
        """Return False for a known token or a JWT, or if no user has a password."""
        is_jwt = self._jwts is not None and secret.startswith("ey") and secret.count(".") == 2
        return bool(self.scram_users) and not (is_jwt or self.find_token_owner(hash_token(secret)))

    def find_verifiers(self, mechanism: str, user: str) -> list[Verifier]:
        """Return a user's SCRAM verifiers, which share a salt, or a mock if there is none."""
        record = self.file_users.get(user) or self.users.get(user)
        secrets = () if record is None else self._valid_secrets(record)
        found = [
            one for secret in secrets for one in secret.verifiers if one.mechanism == mechanism
        ]
        mock = Verifier.mock(mechanism, user, self._ticket_keys()[0])
        return found or [mock]

    def authenticate_scram(self, user: str, stored_key: bytes) -> Principal | None:
        """Authenticate the StoredKey that was computed from a client's SCRAM proof."""
        if user.startswith(CERTIFICATE_PREFIX) or (record := self._active_user(user)) is None:
            return None
        for secret in self._valid_secrets(record):
            if any(hmac.compare_digest(one.stored_key, stored_key) for one in secret.verifiers):
                return self._principal(record, secret)
        return None

    def authenticate_certificate(self, name: str, subject: str = "") -> Principal | None:
        """Authenticate a verified certificate as ``cert:NAME``, or else by its mapped subject.

        If both users exist, the subject's ACLs also apply, so that no Deny is ignored. A user of
        the auth file gets only the denials.
        """
        mapping, user = self._principal_mapping, CERTIFICATE_PREFIX + name
        mapped = mapping.map_subject(subject) if mapping is not None and subject else None
        if not self.has_record(user):
            return self._resolve_principal(Identity("subject", mapped)) if mapped else None
        principal = self._resolve_principal(Identity("certificate", name))
        if principal is None or mapped is None or mapped not in self.users:
            return principal
        acls = self._cluster_index.acl_set(mapped)
        if principal.has_own_acls:
            return replace(principal, acls=(*principal.acls, acls))
        if not (denials := acls.denials.bindings):
            return principal
        return with_denials(principal, AclSet(denials + self.shared_acls.denials.bindings))

    def authenticate_anonymous(self) -> Principal | None:
        """Return the user of anonymous clients, which needs no secret. None if it is not known."""
        if not self._is_known(name := ANONYMOUS_USER):
            return None
        record = self.file_users.get(name) or self.users.get(name) or UserRecord(name)
        return None if self._has_passed(record.expires_at_s) else self._principal(record, record)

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
            job=verified.job,
            issuer=issuer if verified.job else None,
            policy=self.policy,
        )

    def issue_ticket(
        self,
        caller: Principal,
        token: str,
        topics: Sequence[str],
        subscription: str,
        ttl_s: float,
        job: TicketJob | None = None,
    ) -> tuple[str, float]:
        """Return a ticket and its expiry. Raises NotAllowed if it exceeds the caller's rights.

        ``token`` is the caller's bearer token, unless a certificate identified the caller.
        """
        identity = (
            Identity("certificate", caller.name.removeprefix(CERTIFICATE_PREFIX))
            if caller.name.startswith(CERTIFICATE_PREFIX)
            else self._identify(token)
            if token
            else Identity("subject", caller.name)
        )
        # The connection's principal can be up to one session check older.
        current = None if identity is None else self._resolve_principal(identity)
        if identity is None or current is None or current.name != caller.name:
            raise NotAllowed("the credential is no longer valid", code="unauthenticated")
        expires_at_s = self._clock.now_ns() / SECOND_NS + ttl_s
        expires_at_s = min(expires_at_s, caller.expires_at_s or expires_at_s)
        ticket = Ticket(identity, tuple(topics), subscription, expires_at_s, job)
        if not (_may_issue(caller, ticket) and _may_issue(current, ticket)):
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
        # A JWT rule is shared, so it never counts as the caller's own.
        own = "" if caller.name.startswith(JWT_PREFIX) else caller.name
        return any(index.reserved_topics.has_other_owner(topic, own) for index in self.indexes)

    def is_granted_to_others(self, caller: Principal, name: str) -> bool:
        """Return True if a subscription or group name was granted, but not to the caller."""
        is_reserved = any(name in index.reserved_names for index in self.indexes)
        return is_reserved and not is_granted_name(caller, name)

    def is_revoked(self, user: str) -> bool:
        """Return True if no valid rule can apply to a principal's name."""
        return self._is_known(user) and self.current_rights(user) is ANONYMOUS

    def current_rights(
        self,
        user: str,
        jwt_conditions: Sequence[str] | None = None,
        jwt_claims: ClaimValues | None = None,
    ) -> Principal:
        """Return the rights of a principal's name under the current rules; none if it is revoked.

        Without the principal's ``jwt_conditions``, the result for a JWT is an upper bound,
        except that it covers no topic whose name depends on unknown ``jwt_claims``. Raises
        Unavailable if the result depends on the cluster's users, and they are not current.
        """
        if not self._is_known(user):
            raise users_unavailable()
        if user == ANONYMOUS_USER:
            return self.authenticate_anonymous() or ANONYMOUS
        if not user.startswith(JWT_PREFIX):
            record = None if self.is_replaced(user, jwt_claims) else self._active_user(user)
            return ANONYMOUS if record is None else self._principal(record, record)
        subject = user.removeprefix(JWT_PREFIX)
        granted = [
            rule.principal
            for condition in self._jwt_rules
            if may_match(condition, subject, jwt_conditions)
            and (rule := self._active_jwt_rule(condition))
        ]
        return self._jwt_principal(subject, math.inf, granted, jwt_claims) if granted else ANONYMOUS

    def _identify(self, token: str) -> Identity | None:
        if name := self.find_token_owner(sha256 := hash_token(token)):
            return Identity("token", name, token_id(sha256))
        if self._jwts is None or token.count(".") != 2 or not (jwt := self._jwts.verify(token)):
            return None
        conditions = tuple(each for each in self._jwt_rules if matches(each, jwt.claims))
        rules = (self._jwt_rules[condition].principal for condition in conditions)
        claims = referenced_claims(rules, jwt.claims)
        return Identity(
            "jwt", jwt.subject, jwt.key.fingerprint, conditions, jwt.expires_at_s, claims
        )

    def _resolve_principal(self, identity: Identity) -> Principal | None:
        """Return the current rights of a credential, or None if it is revoked or expired."""
        if identity.kind == "jwt":
            return self._resolve_jwt(identity)
        if identity.kind == "subject":
            mapped = self._active_user(identity.name) if self._is_mapped(identity.name) else None
            return None if mapped is None else self._principal(mapped, mapped)
        is_certificate = identity.kind == "certificate"
        record = self._active_user(
            CERTIFICATE_PREFIX + identity.name if is_certificate else identity.name
        )
        if record is None:
            return None
        for secret in self._valid_secrets(record):
            if is_certificate or identity.fingerprint == token_id(secret.sha256):
                return self._principal(record, secret)
        return None

    def _is_known(self, user: str) -> bool:
        """Return True if this node can tell a principal's rights."""
        if self.has_current_users:
            return True
        if (record := self.file_users.get(user)) is not None:
            return self.has_loaded_users or not record.rights.awaits_denials
        return self.has_loaded_users and user.startswith(JWT_PREFIX)

    def _active_user(self, name: str) -> UserRecord | None:
        record = self.file_users.get(name) or self.users.get(name)
        if record is None or not self._is_known(name) or self._has_passed(record.expires_at_s):
            return None
        return record if record.has_credential or self._is_mapped(name) else None

    def _is_mapped(self, name: str) -> bool:
        """Return True if a certificate's subject can log in as the cluster's user with this name."""
        mapping = self._principal_mapping
        is_cluster_user = name != ALL_USERS and name not in self.file_users
        return mapping is not None and is_cluster_user and mapping.may_yield(name)

    def _valid_secrets(self, record: UserRecord) -> Iterator[UserRecord | PreviousSecret]:
        yield record
        if record.previous is not None and not self._has_passed(record.previous.expires_at_s):
            yield record.previous

    def _principal(self, record: UserRecord, secret: UserRecord | PreviousSecret) -> Principal:
        """Return the principal of a user that logged in with ``secret``, and expires with it."""
        principal = replace(record.principal(), policy=self.policy)
        if isinstance(secret, PreviousSecret):
            expires_at_s = min(secret.expires_at_s, record.expires_at_s or math.inf)
            principal = replace(principal, expires_at_s=expires_at_s)
        if record.name in self.file_users:
            name = self._name_after_rotation(record)
            principal = replace(principal, name=name, jwt_claims=self.identifying_claims(name))
            return with_denials(principal, self.shared_acls)
        if (defaults := self.users.get(ALL_USERS)) is not None:
            principal = replace(principal, quotas=record.quotas.with_defaults(defaults.quotas))
        index = self._cluster_index
        return with_acls(principal, index.acl_set(record.name), index.acl_set(ALL_USERS))

    def _name_after_rotation(self, record: UserRecord) -> str:
        """Return ``NAME`` for the line ``NAME.previous`` that a rotation left in the auth file."""
        current = self.file_users.get(record.name.removesuffix(PREVIOUS_SUFFIX), record)
        is_rotated = record.sha256 and record.expires_at_s and current.rights == record.rights
        return current.name if is_rotated else record.name

    def _resolve_jwt(self, identity: Identity) -> Principal | None:
        if self._has_passed(identity.expires_at_s) or not self._is_known(JWT_PREFIX):
            return None
        if self._jwts is None or not self._jwts.has_key(identity.fingerprint):
            return None
        rules = (self._active_jwt_rule(condition) for condition in identity.conditions)
        rights = [rule.principal for rule in rules if rule is not None]
        return self._jwt_principal(identity.name, identity.expires_at_s, rights, identity.claims)

    def _jwt_principal(
        self,
        subject: str,
        expires_at_s: float,
        rules: Sequence[Principal],
        claims: ClaimValues | None,
    ) -> Principal:
        merged = merge_rights(subject, expires_at_s, rules, claims)
        return with_denials(replace(merged, policy=self.policy), self.shared_acls)

    def _active_jwt_rule(self, condition: str) -> Rule | None:
        rule = self._jwt_rules.get(condition)
        return None if rule is None or self._has_passed(rule.principal.expires_at_s) else rule

    def _has_passed(self, time_s: float | None) -> bool:
        return time_s is not None and self._clock.now_ns() / SECOND_NS >= time_s


def _may_issue(issuer: Principal, ticket: Ticket) -> bool:
    if ticket.subscription:
        return may_consume(issuer, ticket.subscription, ticket.topics)
    return all(may_fetch(issuer, topic) for topic in ticket.topics)
