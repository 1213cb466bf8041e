"""An operator finds an open transaction and aborts it."""

import json

import pytest
from confluent_kafka import KafkaException

from sprawl.cli.ctl.app import main
from tests.support.api.calls import ask, payloads, store
from tests.support.api.tiers import metric
from tests.support.api.transactions import commit, open_transaction
from tests.support.polling import TIMEOUT_S, until


def test_an_open_transaction_is_listed_measured_and_aborted(node, topics, capsys):
    def ctl(*arguments, status=0):
        assert main(["transaction", *arguments, "-n", node.url]) == status
        return capsys.readouterr().out

    def totals():
        return [
            metric(node, f"sprawl_transactions_{kind}_total") for kind in ("committed", "aborted")
        ]

    name, job = topics[0], "billing/eu:1"
    committed, aborted = totals()
    commit(node, [{"topic": name, "payload": "before"}], name)
    producer = open_transaction([node], job, [{"topic": name, "value": "open"}])
    store(node, name, "after")
    assert payloads(node, name) == ["before"]

    until(lambda: metric(node, "sprawl_transaction_oldest_age_seconds") >= 1, interval_s=0.3)
    assert metric(node, "sprawl_transactions_open") == 1
    header, row = (line.split() for line in ctl("ls").splitlines())
    assert header == ["ID", "STATE", "AGE_S", "TIMEOUT_S", "TOPICS", "OWNER"]
    assert [*row[:2], *row[3:]] == [job, "open", "60", name, "-"]
    shown = json.loads(ctl("show", job, "-o", "json"))
    assert (shown["partitions"], shown["age_s"] >= 1) == ([{"topic": name, "partition": 0}], True)
    ctl("abort", job, "--dry-run")
    assert [one["id"] for one in ask(node, "/v1/transactions")["transactions"]] == [job]

    ctl("abort", job, "--yes")
    until(lambda: payloads(node, name) == ["before", "after"])
    with pytest.raises(KafkaException):
        producer.commit_transaction(TIMEOUT_S)
    until(lambda: ctl("ls", "-o", "json") == "[]\n")
    assert totals() == [committed + 1, aborted + 1]
    records = [
        json.loads(line) for line in node.log.read_text().splitlines() if "sprawl.audit" in line
    ]
    # Other tests of this node try to abort other ids.
    (record,) = (
        one for one in records if one["action"] == "abort_transaction" and "billing" in one["path"]
    )
    assert (record["outcome"], record["path"]) == ("ok", "/v1/transactions/billing%2Feu:1:abort")


def test_an_unknown_or_ended_transaction_cannot_be_aborted(node, http, topics):
    name = topics[0]
    store(node, name, "first")
    assert http.get(f"/v1/transactions/{name}").json()["code"] == "transaction_not_found"
    open_transaction([node], name, [{"topic": name, "value": "x"}]).commit_transaction(TIMEOUT_S)
    until(lambda: ask(node, f"/v1/transactions/{name}")["state"] == "committed")
    assert http.post(f"/v1/transactions/{name}:abort").json()["code"] == "transaction_not_open"
    assert payloads(node, name) == ["first", "x"]
