"""Guard the health port, which stays plain HTTP when the main port uses TLS."""

import asyncio
import logging
from typing import Final

from sprawl._hot.protocol import Protocol
from sprawl._native import Connection
from sprawl.edge.access.authentication import ConnectionGuard, GuardFactory
from sprawl.security.principal import Principal

_ANONYMOUS_MONITOR: Final = Principal(name="", monitor=True)
"""Sees the node's metrics, except those that name a topic or subscription."""

_log: Final = logging.getLogger("sprawl.auth")


class HealthPortGuards:
    """Creates the guards of a TLS node's health port.

    ``requires_client`` means that a client certificate is the node's only access check.
    """

    def __init__(self, guards: GuardFactory, *, requires_client: bool) -> None:
        self._guard_factory: Final = guards
        self._requires_client_certificate: Final = requires_client
        self._has_warned = False

    def new_guard(
        self, protocol: Protocol, native: Connection, transport: asyncio.BaseTransport
    ) -> ConnectionGuard | None:
        """Return the guard of a new connection, or None if its requests are not restricted."""
        if (guard := self._guard_factory.new_guard(protocol, native, transport)) is not None:
            guard.on_accepted = self._warn_unencrypted_credential
        elif self._requires_client_certificate:
            guard = ConnectionGuard(self._guard_factory, protocol, native, None)
            guard.trust(_ANONYMOUS_MONITOR)
        return guard

    def _warn_unencrypted_credential(self, principal: Principal) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the credential of %r was sent unencrypted to the health port; use the HTTPS port",
                principal.name,
            )
