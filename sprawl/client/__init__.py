"""The asyncio client for Sprawl. See ``sprawl.client.sync`` for the blocking client.

Every publish carries an idempotency key or a producer sequence, so a retry stores no second copy
within the topic's deduplication window. Network waits and buffers are bounded. This package does
not import server code.

A request passes through ``client`` (public API), ``caller`` (retries and failover), ``pool`` and
``http``. A batched message passes through ``producer``, ``dispatcher`` and ``partition_sender``.
A ``worker`` leases messages through ``worker_puller`` and handles each in ``job_runner``.
``loop_state``, ``forking`` and ``exit_flush`` handle event loop and process lifecycles.
``_health`` detects unresponsive nodes, and ``_threads`` and ``_gevent`` support the blocking client.
"""

from sprawl.client.backend import Delivery
from sprawl.client.client import Client
from sprawl.client.lease import LeasedMessage
from sprawl.client.message import Message, Outgoing, Receipt
from sprawl.client.producer import Producer
from sprawl.client.reader import Reader
from sprawl.client.subscription import Subscription
from sprawl.errors import SprawlError

__all__ = [
    "Client",
    "Delivery",
    "LeasedMessage",
    "Message",
    "Outgoing",
    "Producer",
    "Reader",
    "Receipt",
    "SprawlError",
    "Subscription",
]
