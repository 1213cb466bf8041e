"""Compare the job queue with Dramatiq, BullMQ and Celery on Redis: ``python -m bench.jobs``.

Each row runs one client process on CPU 1, against a server on CPU 0: a node with its disk tier and
default settings, or Redis with ``appendfsync always``. A worker has a concurrency of eight and an
empty handler, and starts on a backlog. The enqueue row makes one blocking call at a time. The
Celery rows run the app of ``celery_jobs.py`` on both brokers, with its pool on CPU 1 too.

The handler of ``jobs-python-cpu`` encodes, decodes and formats 500 records, and ``handler_cpu_us``
is its cost without a worker.

Rows that end in ``2ms`` or ``20ms`` add that round trip with ``bench.network``, which needs root,
and also run Sprawl on loopback. At 20 ms, each handler sleeps for 20 ms. The last row,
``celery-baseline-2ms``, compares with the node and the transport in ``SPRAWL_BASELINE_BIN``.

``value`` is jobs per second after a warm-up. Both systems run in every round, in alternating order.
Install the peers with ``scripts/bench-peers.sh``.
"""
