"""The circuit breaker backs off exponentially until a request succeeds."""

from random import Random

import pytest

from sprawl.delivery.push.circuit import Circuit
from sprawl.limits import PUSH_FAILURES_MAX, PUSH_PAUSE_S_MAX, PUSH_PAUSE_S_MIN
from sprawl.system.clock import SECOND_NS


def test_opens_after_consecutive_failures() -> None:
    circuit = Circuit(Random(1))
    for _ in range(2):
        for _ in range(PUSH_FAILURES_MAX - 1):
            circuit.fail("answered 500", 0)
        assert circuit.state(0) == "closed" and circuit.wait_s(0) == 0
        circuit.succeed(0)
    for _ in range(PUSH_FAILURES_MAX):
        circuit.fail("answered 500", 0)
    assert circuit.state(0) == "open" and circuit.cause == "answered 500"


@pytest.mark.parametrize("seed", range(10))
def test_failed_probe_doubles_the_pause_up_to_the_limit(seed: int) -> None:
    circuit, now_ns, pauses = Circuit(Random(seed)), 0, []
    for _ in range(PUSH_FAILURES_MAX - 1):
        circuit.fail("", now_ns)
    for _ in range(100):
        circuit.fail("", now_ns)
        # Failures of requests that were already in flight are ignored.
        circuit.fail("", now_ns)
        pauses.append(circuit.wait_s(now_ns))
        now_ns += int(pauses[-1] * SECOND_NS) + 1
        assert circuit.state(now_ns) == "half-open"
    for number, pause in enumerate(pauses):
        least = min(PUSH_PAUSE_S_MIN * 2**number, PUSH_PAUSE_S_MAX)
        assert least <= pause <= least * 1.25
    assert len(set(pauses)) > 90, "no two endpoints come back together"
    circuit.succeed(now_ns)
    assert circuit.is_closed and not circuit.failures and not circuit.cause


def test_retry_after_opens_the_circuit() -> None:
    circuit = Circuit(Random(1))
    circuit.fail("answered 429", 0, retry_after_s=30)
    circuit.fail("answered 429", 0, retry_after_s=10)
    assert circuit.wait_s(0) == 30 and circuit.state(31 * SECOND_NS) == "half-open"


def test_retry_after_of_zero_still_backs_off() -> None:
    circuit, now_ns = Circuit(Random(1)), 0
    for _ in range(20):
        circuit.fail("answered 429", now_ns, retry_after_s=0)
        pause_s = circuit.wait_s(now_ns)
        assert pause_s >= PUSH_PAUSE_S_MIN
        now_ns += int(pause_s * SECOND_NS) + 1
    assert pause_s >= PUSH_PAUSE_S_MAX


def test_concurrent_responses_do_not_lengthen_the_backoff() -> None:
    circuit = Circuit(Random(1))
    for _ in range(32):
        circuit.fail("answered 429", 0, retry_after_s=2)
    circuit.fail("answered 500", 3 * SECOND_NS)
    assert PUSH_PAUSE_S_MIN <= circuit.wait_s(3 * SECOND_NS) <= 3 * PUSH_PAUSE_S_MIN
