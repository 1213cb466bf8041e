"""Measure what a job costs when the queue is mostly empty: ``python -m bench.job_cost``.

Workers wait, and jobs arrive one at a time. The peers are BullMQ on Redis with ``appendfsync
always`` and JetStream with ``sync_interval: always``. ``docs/contributing/benchmarks.md`` has the
method and the metrics.

| Module | Contents |
|---|---|
| ``rows`` | The systems and the workload of each row |
| ``measure`` | The phases of a row |
| ``servers`` | Starts the servers of each system |
| ``client`` | Controls a client program: ``load.mjs`` or ``python_load.py`` |
| ``counters`` | Reads CPU time, wakeups, system calls and Python calls |
"""
