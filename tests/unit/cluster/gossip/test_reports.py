"""Status reports reach all members, expire, and do not affect liveness."""

import msgspec
import pytest

from sprawl.cluster.gossip.messages import Broadcast, Datagram, Report, encoded, update_capacity
from sprawl.limits import GOSSIP_REPORT_BYTES_MAX, GOSSIP_REPORT_S, NODE_ID_BYTES_MAX
from tests.support.fakes.gossip_network import Network


def received(network: Network, name: str, of: str = "n0") -> bytes | None:
    return network.nodes[name].swim.reports(network.now_ns).get(of)


@pytest.mark.medium
@pytest.mark.parametrize(("count", "loss"), [(2, 0), (5, 0.05), (10, 0.05), (40, 0.05)])
def test_nearly_every_member_receives_each_report(count: int, loss: float) -> None:
    network = Network(1, loss=loss, duplicates=0.1)
    _, *others = network.form(count)
    missed_count = 0
    for number in range(100):
        network.report("n0", number, bytes([number]))
        network.run(0.1)
        missed_count += sum(received(network, name) != bytes([number]) for name in others)
    assert missed_count <= len(others)


def test_report_bypasses_a_partition_and_is_forwarded_once() -> None:
    network = Network(1)
    network.form(3)
    network.run(5)
    network.part(["n0"], ["n2"])
    before = network.bytes_count
    network.report("n0", 0, bytes(1_000))
    network.run(1)
    assert received(network, "n2") == bytes(1_000)
    # Two direct sends and one forward. The remaining bytes are probes.
    assert (network.bytes_count - before) // 1_000 in {3, 4}


def test_older_report_is_accepted_only_after_the_newer_one_expires() -> None:
    network = Network(1)
    network.form(2)

    def after(number: int, boot_counter: int, body: bytes) -> bytes | None:
        network.report("n0", number, body, boot_counter)
        network.run(0.1)
        return received(network, "n1")

    assert after(7, 5, b"first") == b"first"
    assert after(6, 5, b"overtaken") == b"first"
    assert after(0, 6, b"started again") == b"started again"
    assert after(1, 2, b"another disk") == b"started again"
    network.run(GOSSIP_REPORT_S)
    assert received(network, "n1") is None
    assert after(2, 2, b"another disk") == b"another disk"


def test_node_that_reports_but_cannot_receive_is_declared_dead() -> None:
    network = Network(1)
    network.form(3)
    network.blocked.update({("n1", "n0"): None, ("n2", "n0"): None})
    for number in range(10):
        network.report("n0", number, b"still here")
        network.run(1)
    assert network.nodes["n1"].states()["n0"] == "dead"


def test_report_from_a_non_member_is_dropped() -> None:
    network = Network(1)
    network.form(2)
    network.nodes["n0"].swim.report(Report("stranger", 1, 0, b"x"))
    network.run(1)
    assert received(network, "n1", of="stranger") is None


def test_the_largest_report_fits_a_datagram() -> None:
    name = "n" * NODE_ID_BYTES_MAX
    report = Report(name, (1 << 63) - 1, (1 << 62) - 1, bytes(GOSSIP_REPORT_BYTES_MAX))
    assert update_capacity(Broadcast(report), name, "c" * 64) >= 0


def test_decoder_without_the_report_field_ignores_it() -> None:
    class Earlier(msgspec.Struct, array_like=True, tag=4):
        pass

    body = encoded(Datagram("a", "c", Broadcast(Report("a", 1, 0, b"x"))))
    assert msgspec.msgpack.decode(body, type=tuple[str, Earlier, tuple[()]]) == ("c", Earlier(), ())
