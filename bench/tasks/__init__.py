"""Compare tasks with Dramatiq, Taskiq and Celery on Redis: ``python -m bench.tasks``.

``docs/contributing/benchmarks.md`` describes the method. Each ``*_app`` module defines the tasks of
one system, and runs in that system's environment. Install the peers with ``scripts/bench-peers.sh``.
"""
