"""Load reports between monitors on real links, and which nodes the balancer may give slots to."""

from random import Random
from types import SimpleNamespace

import pytest
from msgspec import structs

from sprawl.cluster.control.commands import Member
from sprawl.cluster.diagnosis import node_problems
from sprawl.cluster.load import Load
from sprawl.cluster.membership.peer_monitor import PeerMonitor, _ExchangeReports, _GetLoad
from sprawl.cluster.rates import Rates
from sprawl.rpc.channels import Channel
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.linked_nodes import Node, until

IDLE = Load(0, 0, 0, 0, 0, 0, 0, 0, 0)


class Monitored(Node):
    def __init__(self, node_id, state):
        super().__init__(node_id)
        self.state, self.load, self.now_ns = state, IDLE, 0
        self.requests = []
        self.monitor = PeerMonitor(
            self.links,
            state=lambda: state,
            load=lambda: self.load,
            now_ns=lambda: self.now_ns,
            rng=Random(1),
            on_update=lambda *_: None,
        )
        self.links.on_request(Channel.TABLE, self.serve)

    def serve(self, node_id, body):
        self.requests.append(body)
        return self.links.rpc.dispatch(Channel.TABLE, node_id, body)

    async def run_round(self):
        self.monitor.run_round()
        await until(lambda: not self.monitor._peers_with_request)


@pytest.fixture
async def three(monkeypatch):
    for kind in (_ExchangeReports, _GetLoad):
        monkeypatch.setattr(kind.wire, "timeout_s", 60)
    members = {name: Member(name, "h", 1, 2, 1) for name in "abc"}
    state = SimpleNamespace(members=members, storage_nodes=set(members), table=None)
    a, b, c = nodes = [await Monitored(name, state).start() for name in members]
    for node in nodes:
        node.monitor.report_rates(Rates())
    for one, other in ((a, b), (a, c), (b, c)):
        one.connect(other)
        one.monitor.link_up(other.links.identity())
        other.monitor.link_up(one.links.identity())
    await until(lambda: all(len(node.links.node_ids) == 2 for node in nodes))
    yield nodes
    for node in nodes:
        await node.links.stop()


async def test_node_is_ineligible_while_it_cannot_use_the_object_store(three):
    a, b, _ = three
    for is_store_unreachable, eligible in ((True, {"a"}), (False, {"a", "b"})):
        b.load = structs.replace(IDLE, is_store_unreachable=is_store_unreachable)
        await b.run_round()
        assert a.monitor.eligible_rates().keys() == eligible
        assert not a.monitor.stuck


async def test_idle_round_sends_one_request(three):
    a, b, c = three
    for count in (2, 3, 4):
        await a.run_round()
        assert len(b.requests + c.requests) == count


async def test_problem_that_only_a_poll_saw_is_cleared(three):
    a, b, _ = three
    await b.run_round()
    b.load = structs.replace(IDLE, is_stuck=True)
    await a.monitor.poll()
    await until(lambda: a.monitor.stuck == {"b"})
    b.load = IDLE
    await b.run_round()
    assert not a.monitor.stuck


async def test_certificate_expiry_and_renewal_reach_all_peers_in_one_round(three):
    a, b, c = three
    for now_s, expires_at_s, codes in (
        (9, 10, []),
        (10, 10, ["certificate_expired"]),
        (11, 99, []),
    ):
        a.load = structs.replace(
            IDLE, node_time_ns=now_s * SECOND_NS, certificate_expires_at_s=expires_at_s
        )
        await a.run_round()
        for peer in (b, c):
            problems = node_problems("a", peer.monitor.latest().loads["a"])
            assert [problem.code for problem in problems] == codes


async def test_node_finds_in_one_round_that_its_clock_has_jumped(three):
    a, b, _ = three
    for now_ns in (0, 86_400 * SECOND_NS, 0):
        a.now_ns = now_ns
        await a.run_round()
        await b.run_round()
        assert a.monitor.local_load().is_stuck == bool(now_ns)
        assert not b.monitor.local_load().is_stuck
