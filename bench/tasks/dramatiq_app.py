"""Dramatiq's tasks. It acknowledges a message after its actor has run."""

import time

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from workload import HAS_RESULTS, PORT, WAIT_S, finish, run_client

broker = RedisBroker(host="127.0.0.1", port=PORT)
if HAS_RESULTS:
    broker.add_middleware(Results(backend=RedisBackend(client=broker.client), store_results=True))
dramatiq.set_broker(broker)


@dramatiq.actor
def empty(user: int, action: str) -> int | None:
    finish(user)
    return user if HAS_RESULTS else None  # Dramatiq logs a result that it cannot store.


@dramatiq.actor
def wait(user: int, action: str) -> None:
    time.sleep(WAIT_S)
    finish(user)


def fill(task: str, count: int) -> None:
    for user in range(count):
        broker.get_actor(task).send(user, "resize")


if __name__ == "__main__":
    run_client(fill, lambda user: empty.send(user, "resize").get_result(block=True, timeout=60_000))
