"""The events that links report."""

from collections.abc import Callable
from dataclasses import dataclass

from sprawl.cluster.addresses import Address
from sprawl.cluster.links.hello import Identity


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkEvents:
    """The callbacks through which ``Links`` reports to its owner.

    Attributes:
        on_up: Called when a link opens. It alternates with ``on_down`` for each node.
        on_credit: Called when a ``send`` that lacked credit may be retried.
        on_not_listening: Called when a node is added to ``not_listening``.
        on_id_conflict: Receives a peer that is linked to another process with our node id, and the
            seconds for which it has been rejecting us.
        on_foreign_dial: Receives the address of another cluster's member that dialed this node.
        on_unresponsive: Called when ``unresponsive`` changes.
        on_overdue: Called when ``overdue`` changes.
        on_suspect: Receives a connected peer that has stopped responding to pings.
        on_heartbeat: Called at each heartbeat, with whether this node ran it late.
    """

    on_up: Callable[[Identity], None] = lambda _: None
    on_down: Callable[[str], None] = lambda _: None
    on_credit: Callable[[str], None] = lambda _: None
    on_not_listening: Callable[[str], None] = lambda _: None
    on_id_conflict: Callable[[str, float], None] = lambda *_: None
    on_foreign_dial: Callable[[Address], None] = lambda _: None
    on_unresponsive: Callable[[], None] = lambda: None
    on_overdue: Callable[[], None] = lambda: None
    on_suspect: Callable[[str], None] = lambda _: None
    on_heartbeat: Callable[[bool], None] = lambda _: None
