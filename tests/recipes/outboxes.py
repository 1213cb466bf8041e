"""The two outbox recipes, behind one interface.

A web process reads transactions from its standard input, and prints each one's number before it
ends the transaction. The table ``orders`` shows which ones were committed.
"""

import json
import subprocess
from contextlib import ExitStack, suppress

import httpx

from sprawl.client.sync import Client
from tests.recipes.django_project import Project, section_of
from tests.support import needs
from tests.support.kafka.apache import QUICK_JVM
from tests.support.ports import free_port
from tests.support.programs.child_process import Program, wait_for
from tests.support.programs.shell import blocks_of

_MODELS = """
from django.db import models


class Order(models.Model):
    class Meta:
        db_table = "orders"
"""
_TASKS = """
from celery import shared_task


@shared_task
def send_receipt(number):
    with open("receipts", "a") as file:
        file.write(f"{number}\\n")
"""
_WEB = """
import sys

import django
import shop

django.setup()
from django.db import transaction
from shop.orders import place_order

while line := sys.stdin.readline():
    with transaction.atomic():
        place_order(int(line))
        print(int(line))
        transaction.set_rollback(sys.stdin.readline() != "COMMIT;\\n")
"""


class CeleryOutbox(ExitStack):
    def __init__(self, directory, node, database):
        super().__init__()
        self._node, self._database = node, database
        self._receipts = directory / "receipts"
        self._project = self.enter_context(
            Project(directory, "Transactional outbox", node, database)
        )
        self._migrate, self._relay, self._worker = self._project.commands

    def set_up(self) -> Program:
        """Follow the recipe, and return the relay."""
        self._database.query("CREATE TABLE orders (id bigint PRIMARY KEY)")
        self._project.append("shop/models.py", _MODELS)
        self._project.append("shop/tasks.py", _TASKS)
        self._project.append("web.py", _WEB)
        self._receipts.touch()
        self._project.start(self._migrate).finish()
        self._project.start(self._worker)
        return self.start_relay()

    def start_web(self) -> Program:
        return self._project.start("python web.py")

    def start_relay(self) -> Program:
        return self._project.start(self._relay)

    def begin(self, number) -> str:
        """Return the web process's input for a transaction, up to its COMMIT or ROLLBACK."""
        return f"{number}\n"

    def delivered(self) -> list[int]:
        return list(map(int, self._receipts.read_text().split("\n")[:-1]))

    def verify(self):
        rows = "SELECT count(*) FROM celery_outbox"
        wait_for(lambda: self._database.numbers(rows) == [0], "an empty outbox", interval_s=1)
        assert self._database.numbers(f"{rows}_dead_letter") == [0]
        topics = httpx.get(f"{self._node.url}/v1/topics").raise_for_status().text
        assert "celery.queue.celery" in topics and "celery_delayed_" not in topics


class DebeziumOutbox(ExitStack):
    _PAGE = "docs/reference/kafka-ecosystem.md"
    _KEYS_COUNT = 16

    def __init__(self, directory, node, database):
        super().__init__()
        self._directory, self._node, self._database = directory, node, database
        self._rest_address = f"127.0.0.1:{free_port()}"
        self._recipe = section_of(self._PAGE, "Transactional outbox with Debezium")
        self._schema, self._transaction = blocks_of(self._recipe, "sql")
        self._messages = []

    def set_up(self) -> Program:
        """Follow the recipe, and return the Connect worker."""
        self._database.query("CREATE TABLE orders (id bigint PRIMARY KEY, customer text)")
        self._database.query(self._schema)
        (worker,) = blocks_of(section_of(self._PAGE, "Kafka Connect"), "properties")
        worker = worker.replace("localhost:9092", f"127.0.0.1:{self._node.settings['kafkaPort']}")
        worker = worker.replace("127.0.0.1:8083", self._rest_address)
        # Scanning the class path for plugins would take most of each start.
        worker += "plugin.discovery=service_load\n"
        (connector,) = blocks_of(self._recipe, "json")
        connector = connector.replace("5432", str(self._database.port))
        self._directory.mkdir()
        (self._directory / "connect.properties").write_text(worker)
        (self._directory / "outbox.json").write_text(connector.replace("localhost", "127.0.0.1"))

        relay = self.start_relay()
        wait_for(self._is_worker_ready, "the Connect worker", interval_s=1)
        (command,) = blocks_of(self._recipe, "sh")
        command = command.replace("localhost:8083", self._rest_address)
        output = subprocess.check_output(["bash", "-c", command], cwd=self._directory, timeout=150)
        assert "error_code" not in json.loads(output), output
        is_streaming = "SELECT 1 FROM pg_replication_slots WHERE active"
        wait_for(lambda: self._database.query(is_streaming), "a replication slot", interval_s=1)

        client = self.enter_context(Client(self._node.url))
        self._subscription = self.enter_context(
            client.subscription("shipping", topics=["outbox.event.*"], from_="earliest")
        )
        return relay

    def start_web(self) -> Program:
        return self.enter_context(Program(*self._database.psql()))

    def start_relay(self) -> Program:
        main = "org.apache.kafka.connect.cli.ConnectDistributed"
        properties = self._directory / "connect.properties"
        command = ["java", *QUICK_JVM, "-cp", f"{needs.debezium()}/*", main, properties]
        return self.enter_context(Program(*command))

    def begin(self, number) -> str:
        """Return the web process's input for a transaction, up to its COMMIT or ROLLBACK."""
        statements = self._transaction.removesuffix("COMMIT;\n").replace("1001", str(number))
        return statements.replace("alice", self._key(number)) + f"SELECT {number};\n"

    def delivered(self) -> list[int]:
        while batch := self._subscription.fetch(1000, wait_s=0.2):
            self._messages += batch
            for message in batch:
                message.ack()
        return [json.loads(message.data)["order"] for message in self._messages]

    def verify(self):
        first_deliveries, ids = {}, {}
        for number, message in zip(self.delivered(), self._messages, strict=True):
            assert message.topic == "outbox.event.order"
            assert message.key == self._key(number).encode()
            assert message.headers["type"] == "OrderPlaced"
            if number not in ids:
                first_deliveries.setdefault(message.key, []).append(number)
            assert ids.setdefault(number, message.headers["id"]) == message.headers["id"]
        assert len(set(ids.values())) == len(ids)
        assert all(numbers == sorted(numbers) for numbers in first_deliveries.values())
        assert len({message.partition for message in self._messages}) == 4

    def _is_worker_ready(self):
        with suppress(httpx.TransportError):
            return httpx.get(f"http://{self._rest_address}/health", timeout=60).is_success

    def _key(self, number):
        return f"customer-{number % self._KEYS_COUNT}"
