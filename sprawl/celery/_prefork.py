"""Keep the prefork pool's running tasks across a reconnect, in Celery versions before 5.7.

The pool forgets them, because it assumes that the broker redelivers them. This transport keeps
their leases instead, so before 5.6.3 they would never be acknowledged. The pool would also queue
new tasks behind them while other processes are idle.
"""

# ruff: noqa: SLF001 - the pool has no public interface for its jobs

from typing import Any


def install() -> None:
    """Patch the pool's class, before the pool starts."""
    from celery import VERSION

    if VERSION >= (5, 7):
        return
    from celery.concurrency.asynpool import AsynPool

    original = AsynPool.flush

    def flush(pool: Any) -> None:
        accepted = {job_id: job for job_id, job in pool._cache.items() if job.accepted()}
        original(pool)
        for job_id, job in accepted.items():
            # Celery would acknowledge the exit of a task that it cancelled on losing the connection.
            if not (job.ready() or job._terminated):
                pool._cache[job_id] = job
                if (process := job._write_to) is not None and process._is_alive():
                    pool._busy_workers.add(process.inqW_fd)

    AsynPool.flush = flush
