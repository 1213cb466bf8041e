"""Fixtures that run the application on a native engine, without a node."""

from collections.abc import AsyncIterator
from random import Random

import httpx
import pytest

from sprawl._native import Engine
from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.subscriptions.legacy import Delivery, LegacySubscriptionLogger
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.push.connector import Connector
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.records import Records
from sprawl.delivery.subscriptions.manager import Subscriptions as Delivering
from sprawl.edge.app import build_app, openapi_bytes
from sprawl.edge.request.call import Context
from sprawl.edge.transport.history_watch import HistoryWatches
from sprawl.node.tasks import Tasks
from sprawl.node.wiring.delivery import Delivery as DeliveryComponents
from tests.support.fakes.application_transport import ApplicationTransport
from tests.support.fakes.plain_node import PlainView, PlainWatcher
from tests.unit.edge.local_log import LocalLog


class Unwritten(Records):
    """Records of a node without a disk tier."""

    has_disk = False
    has_markers = True

    def __init__(self) -> None:
        """Skip the base initializer, because nothing is written."""


@pytest.fixture
def has_disk() -> bool:
    return False


@pytest.fixture
def log(has_disk: bool) -> LocalLog:
    return LocalLog(has_disk=has_disk)


@pytest.fixture
def engine(log: LocalLog) -> Engine:
    return log.engine


@pytest.fixture
def view() -> PlainView:
    return PlainView()


@pytest.fixture
def watcher() -> PlainWatcher:
    return PlainWatcher()


@pytest.fixture
def deliveries() -> list[Delivery]:
    return []


@pytest.fixture
def subscriptions(
    engine: Engine, view: PlainView, watcher: PlainWatcher, deliveries: list[Delivery]
) -> LegacySubscriptionLogger:
    numbers = iter(range(1, 1_000_000))
    return LegacySubscriptionLogger(
        engine,
        now_ns=view.now_ns,
        new_id=lambda: f"s{next(numbers)}",
        on_delivery=deliveries.append,
        wakeups=watcher,
    )


@pytest.fixture
def slot_state(engine: Engine, view: PlainView, watcher: PlainWatcher) -> SlotState:
    state = SlotState(engine, Unwritten(), now_ns=view.now_ns)
    state.load_standalone({})
    state.subscriptions.table.attach(watcher)
    return state


@pytest.fixture
def delivery(slot_state: SlotState) -> Delivering:
    return slot_state.subscriptions


@pytest.fixture
def context(
    engine: Engine,
    view: PlainView,
    subscriptions: LegacySubscriptionLogger,
    slot_state: SlotState,
    watcher: PlainWatcher,
) -> Context:
    spawn = Tasks(print).start
    push = PushManager(
        slot_state.subscriptions, Connector(), spawn=spawn, now_ns=view.now_ns, rng=Random(1)
    )
    slot_state.groups = Groups(Unwritten(), engine, now_ns=view.now_ns)
    broker = LocalBroker(engine, view, DeliveryComponents(slot_state, push, None), spawn=spawn)
    broker.disk_waits.attach(watcher)
    broker.consumers.logged_subscriptions = subscriptions
    histories = HistoryWatches(broker.consumers.waiters, pytest.fail, pytest.fail)
    return Context(
        broker=broker,
        connect=pytest.fail,
        openapi=lambda: openapi_bytes("0.1.0"),
        histories=histories,
    )


@pytest.fixture
async def client(context: Context) -> AsyncIterator[httpx.AsyncClient]:
    transport = ApplicationTransport(build_app(context))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost:8080") as http:
        yield http
