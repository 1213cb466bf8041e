"""The Kombu transport and its connections."""

import itertools
import os
import sys
from typing import Any, Final

from kombu.transport import base

import sprawl
from sprawl import errors
from sprawl.celery import _worker
from sprawl.celery._channel import EXCHANGE_TYPES, Channel
from sprawl.celery._inbox import Inbox
from sprawl.celery._publisher import Publisher
from sprawl.celery._session import DEFAULT_PORT, Session
from sprawl.celery._topology import Topology

_MISSING_CREDENTIAL_MESSAGE: Final = (
    "the broker requires a token, but this app has none; set SPRAWL_TOKEN_FILE to the path of a "
    "token file, or set SPRAWL_TOKEN or the transport option token_file"
)


class Connection:
    """An established connection. ``client`` is the ``kombu.Connection`` that owns it."""

    def __init__(self, client: Any, session: Session) -> None:
        self.client: Final = client
        self.session = session
        self.topology = Topology(session)
        self.publisher = Publisher(session, self.topology)
        self.channels: set[Channel] = set()
        self._channel_ids = itertools.count(1)
        # By process id: a forked child must not touch its parent's pipe or poller.
        self._inboxes: dict[int, Inbox] = {}
        self._hubs: dict[int, Any] = {}

    @property
    def inbox(self) -> Inbox:
        return self._inboxes.get(os.getpid()) or self._inboxes.setdefault(os.getpid(), Inbox())

    def open_channel(self) -> Channel:
        channel = Channel(self, next(self._channel_ids))
        self.channels.add(channel)
        return channel

    def register(self, hub: Any) -> None:
        """Deliver messages from Celery's event loop."""
        self._hubs[os.getpid()] = hub
        hub.add_reader(self.inbox.fileno(), self.inbox.run_pending)
        self.inbox.is_registered = True
        self.set_waiting(True)

    def set_waiting(self, is_waiting: bool) -> None:
        """Report that the application begins or ends a wait, in which reply queues are pulled."""
        for channel in list(self.channels):
            channel.set_waiting(is_waiting)

    def unregister(self) -> None:
        if (hub := self._hubs.pop(os.getpid(), None)) is not None:
            self.inbox.is_registered = False
            self.set_waiting(False)
            if self.inbox.fileno() in hub.readers:
                hub.remove(self.inbox.fileno())

    def close(self) -> None:
        self.unregister()
        self.publisher.flush()
        self.topology.delete_exclusive_queues()  # This ends their pulls, which channels wait for.
        for channel in list(self.channels):
            channel.close()
        self.topology.delete_consumed_queues()


class Transport(base.Transport):
    """The transport of ``sprawl://`` URLs."""

    Channel = Channel
    driver_type = driver_name = "sprawl"
    default_port = DEFAULT_PORT
    requires_tls = False
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)

    # Celery reconnects after these. The client has already tried every node.
    connection_errors = recoverable_connection_errors = (
        *base.Transport.connection_errors,
        errors.BadAnswer,
        errors.Closed,
        errors.ConnectionFailed,
        errors.DiskFailed,
        errors.InternalError,
        errors.RateLimited,
        errors.StorageFull,
        errors.Timeout,
        errors.Unavailable,
    )
    channel_errors = (*base.Transport.channel_errors, errors.SprawlError)
    recoverable_channel_errors = ()

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        patcher = sys.modules.get("eventlet.patcher")
        if patcher is not None and any(map(patcher.is_monkey_patched, ("thread", "select"))):
            raise RuntimeError(
                "the Sprawl transport does not support eventlet; "
                "use the gevent, threads or prefork pool, as in `celery worker --pool gevent`"
            )
        _worker.install_hooks()

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {"hostname": "localhost", "port": self.default_port}

    def driver_version(self) -> str:
        return sprawl.__version__

    def establish_connection(self) -> Connection:
        session = Session(self.client, requires_tls=self.requires_tls)
        try:
            session.loop.call(session.outages.check_connection(self.client.connect_timeout))
        except errors.NotAllowed as error:
            if error.code != "unauthenticated" or session.has_credential:
                raise
            raise errors.NotAllowed(_MISSING_CREDENTIAL_MESSAGE, code=error.code) from error
        return Connection(self.client, session)

    def close_connection(self, connection: Connection) -> None:
        connection.close()

    def create_channel(self, connection: Connection) -> Any:
        return connection.open_channel()

    def drain_events(self, connection: Connection, timeout: float | None = None) -> None:
        connection.inbox.run_next(timeout, connection.set_waiting)

    def register_with_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.register(loop)

    def unregister_from_event_loop(self, connection: Connection, _loop: Any) -> None:
        connection.unregister()


class TlsTransport(Transport):
    """The transport of ``sprawls://`` URLs."""

    requires_tls = True
