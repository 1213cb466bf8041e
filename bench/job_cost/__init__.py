"""Measure what a job costs when the queue is mostly empty: ``python -m bench.job_cost``.

Workers wait, and jobs arrive one at a time. The peers are BullMQ on Redis with ``appendfsync
always`` and JetStream with ``sync_interval: always``. Each system uses its official JavaScript
client over loopback. Unless a row says otherwise, there are 32 workers with a concurrency of one
and their own connections, and 200 jobs a second. The ``job-floor`` rows only publish, without a
subscription, which is a bound for any change to the queue.

| Module | Contents |
|---|---|
| ``rows`` | The systems and the workload of each row |
| ``measure`` | The phases of a row |
| ``servers`` | Starts the servers of each system |
| ``client`` | Controls a client program: ``load.mjs`` or ``python_load.py`` |
| ``counters`` | Reads CPU time, wakeups, system calls and Python calls |

If ``SPRAWL_BASELINE_BIN`` is the ``.venv/bin/sprawl`` of another checkout, every row also runs that
node with its own clients, as ``baseline``. Build both with the same profile.
"""
