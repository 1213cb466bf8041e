"""The authentication state of one connection."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from sprawl._native import Grant, KafkaConnection, QuotaUsage
from sprawl.errors import NotAllowed, SprawlError
from sprawl.security import audit
from sprawl.security.logins import Attempt, Credential
from sprawl.security.principal import Principal
from sprawl.security.rights import ANONYMOUS, NODE
from sprawl.security.scram import ScramExchange, Verifier
from sprawl.security.sessions import Sessions, grant_for


@dataclass(slots=True)
class SaslExchange:
    """A SASL exchange in progress. If it ``is_raw``, its tokens have no Kafka headers.

    ``user`` is the name whose password is checked. ``lacked_users`` is set if the node did not have
    the cluster's users at some step.
    """

    mechanism: str
    is_raw: bool
    scram: ScramExchange | None = None
    user: str = ""
    lacked_users: bool = False


class Login:
    """Tracks the caller of a connection. ``sessions`` is None if authentication is off.

    Attributes:
        sasl: The SASL exchange between a handshake and the authentication.
        has_failed: The connection must close after the current response.
        group_member: The group and member id that the connection last acted as.
        is_stalled: Returns whether a transactional producer has to reconnect in order to continue.
    """

    def __init__(
        self,
        sessions: Sessions | None,
        native: KafkaConnection,
        address: str,
        disconnect: Callable[[], None],
    ) -> None:
        self._sessions: Final = sessions
        self._native: Final = native
        self._disconnect: Final = disconnect
        self.address: Final = address
        self.principal: Principal | None = None if sessions is None else ANONYMOUS
        self.sasl: SaslExchange | None = None
        self.has_failed = False
        self._sasl_user: str | None = None
        self.group_member: tuple[str, str] | None = None
        self.is_stalled: Callable[[], bool] | None = None
        if sessions is None:
            native.set_grant(grant_for(NODE, QuotaUsage()))

    @property
    def is_required(self) -> bool:
        """Whether the client has yet to authenticate."""
        return self.principal is ANONYMOUS

    def expect_token(self, exchange: SaslExchange) -> None:
        """Prepare for the client's next token of ``exchange``."""
        self.sasl = exchange
        if exchange.is_raw:
            self._native.expect_sasl_token()

    async def authenticate_password(
        self, user: str, password: str, verifiers: Sequence[Verifier]
    ) -> None:
        """Like ``authenticate``, for a password that one of ``verifiers`` must match."""
        assert self._sessions is not None
        logins = self._sessions.logins
        await self.authenticate(await logins.hash_password(self.address, user, password, verifiers))

    async def authenticate(self, credential: Credential) -> None:
        """Replace the caller. Raises NotAllowed, RateLimited or Unavailable."""
        if self._sessions is None:
            return
        future: asyncio.Future[Principal | SprawlError] = asyncio.Future()
        self._sessions.logins.submit(
            self.address, Attempt(credential, future.set_result, future.done)
        )
        if isinstance(result := await future, SprawlError):
            raise result
        # The rules may have changed before this task resumed.
        if (principal := self._sessions.logins.recheck(credential)) is None:
            raise NotAllowed("the credential has changed", code="unauthenticated")
        if credential.kind != "certificate":
            if self._sasl_user not in (None, principal.name):
                raise NotAllowed(
                    f"cannot change the user from {self._sasl_user!r} to {principal.name!r} "
                    "during re-authentication",
                    code="unauthenticated",
                )
            self._sasl_user = principal.name
        self.close()
        self._native.set_grant(self._sessions.open(self, credential, principal))
        self.principal = principal

    def update(self, principal: Principal, grant: Grant) -> bool:
        """Apply changed rights to the next request. As in Kafka, no ACL closes a connection."""
        if self.principal is not None and not principal.includes_rights(self.principal):
            return False
        self._native.set_grant(grant)
        self.principal = principal
        return True

    def revoke(self) -> None:
        """Close the connection. A client whose rights have only changed reconnects."""
        self.record_denial("-", "the credential was revoked, changed or has expired", 401)
        self._disconnect()

    def close(self) -> None:
        """End the session of the current credential."""
        if self._sessions is not None:
            self._sessions.close(self)

    def discount_request(self, size: int) -> None:
        """Record that ``size`` bytes of the current request now count against another budget."""
        self._native.discount_request(size)

    def record_denial(self, api: str, reason: str, status: int = 403) -> None:
        """Write a denial to the audit log."""
        user = None if self.principal is None else self.principal.name or None
        audit.record_denial(
            user=user, address=self.address, method="KAFKA", path=api, status=status, reason=reason
        )
