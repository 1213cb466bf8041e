"""The asyncio client for Sprawl. See ``sprawl.client.sync`` for the blocking client.

Every publish carries an idempotency key or a producer sequence, so a retry stores no second copy
within the topic's deduplication window. Network waits and buffers are bounded. This package does
not import server code.

A request passes through ``client`` (public API), ``caller`` (retries and failover), ``pool`` and
``http``. A batched message passes through ``producer``, ``dispatcher`` and ``partition_sender``.
A ``worker`` leases messages as ``_scheduler`` decides, and handles each in ``job_runner``.

| Subject | Modules |
|---|---|
| Public API | ``client``, ``client_*``, ``message``, ``bounds``, ``durations`` |
| Requests | ``caller``, ``retry``, ``problem``, ``node_warnings``, ``outage_log``, ``_health`` |
| Connections | ``pool``, ``http``, ``address``, ``urls`` |
| Credentials | ``credentials``, ``token_source``, ``tls_errors``, ``tickets`` |
| Single publishes | ``publisher``, ``publish``, ``publish_encoder``, ``placed`` |
| Transactions and replies | ``transaction``, ``replies`` |
| Job batches | ``job_batches`` |
| Batched publishes | ``producer``, ``batch``, ``dispatcher``, ``partition_sender`` |
| Routing | ``routing``, ``partitions``, ``leaders``, ``routing_hints`` |
| Message fields | ``validation``, ``_values``, ``delay``, ``timestamps``, ``reserved_headers`` |
| Codecs | ``codec``, ``backend``, ``pure`` |
| Reads | ``reader``, ``gap`` |
| Subscriptions | ``subscription``, ``_pull_request``, ``lease``, ``ack_batcher``, ``seeks`` |
| Silently dropped connections | ``_stale_connection`` |
| Workers | ``worker``, ``worker_setup``, ``_worker_source``, ``_worker_name``, ``stop_signals`` |
| Scheduling, also for Celery | ``_scheduler``, ``_prefetch``, ``_puller`` |
| Handlers | ``job_runner``, ``handler_threads``, ``router``, ``final_failure`` |
| Progress and stopping | ``heartbeats``, ``stopping``, ``abandoned_jobs`` |
| The worker command's hooks | ``worker_monitor``, ``supervision`` |
| Administration | ``topics``, ``subscriptions``, ``schedules``, ``admin_requests`` |
| Dead letters | ``dead_letters``, ``dead_letter_filter`` |
| Following a job | ``job_status``, ``job_steps``, ``job_timeline``, ``job_ids``, ``sqs_ids`` |
| Result types | ``explain``, ``cancellation``, ``promotion``, ``effects``, ``_jobs``, ``_record`` |
| Encryption | ``encryption``, ``keys``, ``envelope``, ``decrypting`` |
| Tracing | ``tracing``, ``spans`` |
| Blocking client | ``sync``, ``sync_*``, ``background``, ``blocking_http``, ``_threads``, ``_gevent`` |
| Event loops and processes | ``loop_state``, ``forking``, ``exit_flush``, ``exit_suspension`` |
| Imports on first use | ``lazy``, ``_exports`` |
| Logging | ``_logging`` |
"""

from typing import TYPE_CHECKING

from sprawl.client._exports import lazy_exports

if TYPE_CHECKING:
    from sprawl.client.backend import Delivery
    from sprawl.client.client import Client
    from sprawl.client.job_batches import Job, JobBatch
    from sprawl.client.lease import LeasedMessage
    from sprawl.client.message import Message, Outgoing, Receipt
    from sprawl.client.producer import Producer
    from sprawl.client.reader import Reader
    from sprawl.client.stopping import JobStopped
    from sprawl.client.subscription import Subscription
    from sprawl.errors import SprawlError
else:
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "Client": "sprawl.client.client:Client",
            "Delivery": "sprawl.client.backend:Delivery",
            "JobStopped": "sprawl.client.stopping:JobStopped",
            "Job": "sprawl.client.job_batches:Job",
            "JobBatch": "sprawl.client.job_batches:JobBatch",
            "LeasedMessage": "sprawl.client.lease:LeasedMessage",
            "Message": "sprawl.client.message:Message",
            "Outgoing": "sprawl.client.message:Outgoing",
            "Producer": "sprawl.client.producer:Producer",
            "Reader": "sprawl.client.reader:Reader",
            "Receipt": "sprawl.client.message:Receipt",
            "SprawlError": "sprawl.errors:SprawlError",
            "Subscription": "sprawl.client.subscription:Subscription",
        },
    )

__all__ = [
    "Client",
    "Delivery",
    "Job",
    "JobBatch",
    "JobStopped",
    "LeasedMessage",
    "Message",
    "Outgoing",
    "Producer",
    "Reader",
    "Receipt",
    "SprawlError",
    "Subscription",
]
