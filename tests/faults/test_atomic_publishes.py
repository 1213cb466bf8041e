"""Row P1 for the HTTP transactions and job batches that a standalone node writes in one tick."""

import itertools
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import httpx
import pytest

from tests.faults.faults import PowerCut
from tests.faults.harness import FORM, Harness, per_form
from tests.support.system.volume import Volume

pytestmark = [
    pytest.mark.fault,
    pytest.mark.P1,
    pytest.mark.needs("power-cut"),
    pytest.mark.timeout(3_600),
    pytest.mark.skipif(FORM == "test", reason="a longer form"),
]

_PUBLISHERS: Final = 4
_MEMBERS: Final = 3


def publish_until_disconnected(url: str, numbers: Iterator[int], acknowledged: set[int]) -> None:
    """Send a transaction for each even number, and a job batch for each odd one."""
    with httpx.Client(base_url=url, timeout=60) as client, suppress(httpx.TransportError):
        for number in numbers:
            if number % 2:
                jobs = [{"topic": "pages", "payload": str(number)}] * _MEMBERS
                then = {"topic": "documents", "payload": str(number)}
                body = {"subscription": "ocr", "jobs": jobs, "then": then}
                response = client.put(f"/v1/job-batches/batch-{number}", json=body)
            else:
                messages = [{"topic": to, "payload": str(number)} for to in ("orders", "payments")]
                response = client.post("/v1/transactions", json={"messages": messages})
            assert not response.is_client_error, response.text
            if response.is_success:
                acknowledged.add(number)


def stored_numbers(client: httpx.Client, topic: str) -> Counter[int]:
    found, place = Counter[int](), "earliest"
    while True:
        page = client.get(f"/v1/topics/{topic}/messages", params={"from": place, "value": "json"})
        found.update(message["json"] for message in page.raise_for_status().json()["messages"])
        if page.json()["up_to_date"]:
            return found
        place = f"cursor:{page.json()['cursor']}"


def test_a_power_cut_keeps_all_of_a_transaction_or_job_batch_or_nothing(
    volume_harness: Harness, volume: Volume
) -> None:
    node, numbers, acknowledged = volume_harness.node, itertools.count(), set[int]()
    node.start()
    with httpx.Client(base_url=node.url, timeout=60) as client:
        for topic in ("orders", "payments", "pages", "documents"):
            client.put(f"/v1/topics/{topic}", json={}).raise_for_status()
        client.put("/v1/subscriptions/ocr", json={"topics": ["pages"]}).raise_for_status()
    for _ in range(per_form(0, 3, 30)):
        goal = len(acknowledged) + volume_harness.draw.randint(5, 30)
        with ThreadPoolExecutor(_PUBLISHERS) as threads:
            publishers = [
                threads.submit(publish_until_disconnected, node.url, numbers, acknowledged)
                for _ in range(_PUBLISHERS)
            ]
            while len(acknowledged) < goal and not any(one.done() for one in publishers):
                time.sleep(0.01)
            with PowerCut(volume_harness.history, volume).active(node):
                for publisher in publishers:
                    publisher.result()
                node.start()
        assert len(acknowledged) >= goal
    with httpx.Client(base_url=node.url, timeout=60) as client:
        orders, payments = stored_numbers(client, "orders"), stored_numbers(client, "payments")
        pages = stored_numbers(client, "pages")
        batches = {
            number
            for number in range(1, next(numbers), 2)
            if client.get(f"/v1/job-batches/batch-{number}").status_code != 404
        }
    assert orders == payments and set(orders.values()) == {1}
    assert pages == dict.fromkeys(batches, _MEMBERS)
    assert acknowledged <= orders.keys() | batches
