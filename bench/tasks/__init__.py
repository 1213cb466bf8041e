"""Compare tasks with Dramatiq, Taskiq and Celery on Redis: ``python -m bench.tasks``.

Each ``*_app`` module defines the tasks of one system, and runs in that system's environment. Install
the peers with ``scripts/bench-peers.sh``.

Each system runs its own worker command on CPU 1, with one process for tasks. The broker is on
CPU 0.

| Row | Workload |
|---|---|
| ``tasks-empty``, ``tasks-empty-100`` | A backlog of empty tasks, 8 or 100 at once |
| ``tasks-wait`` | A backlog of tasks that sleep for 20 ms, 500 at once |
| ``tasks-result`` | The median time from an enqueue to its result, with a pause of 5 ms between calls |

A rate covers up to three seconds, after half a second of warm-up. ``cpu_us`` is the CPU time per
task of all the worker's processes. In ``tasks-empty``, ``client-worker`` runs the same queue with
``client.worker``, a plain handler that decodes the JSON, and stored results.
"""
