"""Commit, abort and interrupt transactions."""

import json
import time
from contextlib import closing
from http.client import HTTPConnection

import httpx

from tests.accounting.context import Context
from tests.accounting.kafka_client import Batch, KafkaClient
from tests.accounting.model import Violation
from tests.accounting.operations.faults import restart
from tests.accounting.operations.publishing import publish
from tests.accounting.operations.registry import Uses, operation

# About as long as a transaction takes.
_TRANSACTION_S = 0.04


@operation(4, Uses.PRODUCER)
def commit_transaction(context: Context) -> None:
    context.commit_transaction(context.draft_transaction())


@operation(2, Uses.USER | Uses.NODES)
def commit_transactions_together(context: Context) -> None:
    """Send requests that share a transaction, with an invalid one among them, and retry each."""
    groups = [context.draft_transaction() for _ in range(context.random.randint(2, 4))]
    for number, drafts in enumerate(groups):
        for draft in drafts:
            draft["payload"] += f".{number}"
    invalid = [*context.draft_transaction("rejected"), {"topic": "a/b", "payload": "rejected"}]
    node = context.choose(context.deployment.running)
    requests = [(drafts, drafts[0]["payload"]) for drafts in (invalid, *groups)]
    context.deployment.send_together(node, requests, context.token)
    context.commit_transaction(*groups)


@operation(1, Uses.PRODUCER)
def reject_transaction(context: Context) -> None:
    drafts = context.draft_transaction("rejected")
    drafts[-1] |= context.choose([{"partition": 99}, {"ttl_s": -1}, {"topic": "a/b"}])
    response = context.client.request("POST", "/v1/transactions", json={"messages": drafts})
    if not response.json().get("location", "").startswith(f"/messages/{len(drafts) - 1}/"):
        raise Violation(f"the invalid transaction {drafts} got {response.text}")


@operation(3, Uses.USER | Uses.NODES)
def abort_transaction(context: Context) -> None:
    """Publish behind an open transaction, which its producer or an admin then aborts."""
    producer, stored = KafkaClient(context, context.step_id), []
    producer.init_producer()
    for number in range(context.random.randint(2, 4)):
        topic = context.choose(context.model.live_topics)
        context.make_writable(topic)
        batch = producer.draft_batch(topic, skipped=3 * number, prefix="aborted")
        stored.append((batch, producer.produce(batch)))
    publish(context)
    if context.choose([True, False]):
        producer.end_transaction(is_commit=False)
    else:
        _abort_as_admin(context, context.step_id)
    _await_markers(producer, stored)


def _await_markers(producer: KafkaClient, stored: list[tuple[Batch, int]]) -> None:
    """Wait until the partitions have ended a transaction, which follows the response as in Kafka."""
    for batch, offset in stored:
        producer.read(batch.topic, batch.partition, offset)


def _abort_as_admin(context: Context, name: str) -> None:
    if context.random.random() < 0.3:
        restart(context)
    # The transaction may have timed out.
    response = context.admin.request("POST", f"/v1/transactions/{name}:abort")
    if response.is_error and response.json()["code"] != "transaction_not_open":
        raise Violation(f"the abort of {name} failed: {response.text}")


@operation(1.5, Uses.USER | Uses.NODES)
def interrupt_transaction(context: Context) -> None:
    """Kill the node that serves a transaction, or all nodes, and retry the transaction."""
    deployment, drafts = context.deployment, context.draft_transaction()
    node = context.choose(deployment.running)
    victims = (
        deployment.running if deployment.stopped else context.choose([[node], deployment.running])
    )
    headers = {"Idempotency-Key": drafts[0]["payload"], "Content-Type": "application/json"}
    headers |= {"Authorization": f"Bearer {context.token}"} if context.token else {}
    address = httpx.URL(node.url)
    with closing(HTTPConnection(address.host, address.port)) as connection:
        connection.request("POST", "/v1/transactions", json.dumps({"messages": drafts}), headers)
        time.sleep(context.random.uniform(0, _TRANSACTION_S))
        for victim in victims:
            deployment.stop(victim, is_graceful=False)
    context.log(f"SIGKILL {[victim.name for victim in victims]}")
    if not deployment.running:
        deployment.start_stopped()
    context.record_crash()
    context.commit_transaction(drafts)


@operation(2, Uses.USER, in_rollback_test=False)
def commit_kafka_transaction(context: Context) -> None:
    """Commit records with a group's offset, or let a new producer fence the transaction."""
    producer, stored = KafkaClient(context, context.step_id), []
    producer.init_producer()
    is_fenced = context.random.random() < 0.25
    # The model gives the numbers of aborted payloads to later messages.
    prefix = "aborted" if is_fenced else "m"
    for number in range(context.random.randint(1, 3)):
        topic = context.choose(context.model.live_topics)
        context.make_writable(topic)
        batch = producer.draft_batch(topic, prefix=prefix, suffix=f".{context.step}.{number}")
        stored.append((batch, producer.produce(batch)))
    batch, offset = stored[0]
    batch.topic.has_had_group = True
    producer.commit_offset_in_transaction(batch.topic, batch.partition, offset)
    if is_fenced:
        context.log("fenced")
        KafkaClient(context, context.step_id).init_producer()
        producer.expect_fenced()
        return
    producer.end_transaction(is_commit=True)
    batch.topic.group_offsets[batch.partition] = offset
    for one in stored:
        producer.record(*one)
    # The group too applies a commit after its response.
    producer.fetch_offsets(batch.topic)
    _await_markers(producer, stored)
