"""What a member reports reaches the others, for a while, and says nothing of whether it lives."""

import msgspec
import pytest

from sprawl.cluster.gossip.messages import Datagram, News, Report, encoded, room_beside
from sprawl.limits import GOSSIP_REPORT_BYTES_MAX, GOSSIP_REPORT_S, NODE_ID_BYTES_MAX
from tests.unit.cluster.gossip.network import Network


def heard(network: Network, name: str, of: str = "n0") -> bytes | None:
    return network.nodes[name].swim.reports(network.now_ns).get(of)


@pytest.mark.parametrize(("count", "loss"), [(2, 0), (5, 0.05), (10, 0.05), (40, 0.05)])
def test_nearly_everybody_gets_each_report(count: int, loss: float) -> None:
    network = Network(1, loss=loss, duplicates=0.1)
    _, *others = network.form(count)
    missed_count = 0
    for number in range(100):
        network.report("n0", number, bytes([number]))
        network.run(0.1)
        missed_count += sum(heard(network, name) != bytes([number]) for name in others)
    assert missed_count <= len(others)


def test_a_report_goes_around_a_cut_and_is_passed_on_once() -> None:
    network = Network(1)
    network.form(3)
    network.run(5)
    network.part(["n0"], ["n2"])
    before = network.bytes_count
    network.report("n0", 0, bytes(1_000))
    network.run(1)
    assert heard(network, "n2") == bytes(1_000)
    # To both, and from the one that it reached to the other; the rest is probes.
    assert (network.bytes_count - before) // 1_000 in {3, 4}


def test_an_older_report_counts_only_once_the_newer_one_holds_no_more() -> None:
    network = Network(1)
    network.form(2)

    def after(number: int, boot_counter: int, body: bytes) -> bytes | None:
        network.report("n0", number, body, boot_counter)
        network.run(0.1)
        return heard(network, "n1")

    assert after(7, 5, b"first") == b"first"
    assert after(6, 5, b"overtaken") == b"first"
    assert after(0, 6, b"started again") == b"started again"
    assert after(1, 2, b"another disk") == b"started again"
    network.run(GOSSIP_REPORT_S)
    assert heard(network, "n1") is None
    assert after(2, 2, b"another disk") == b"another disk"


def test_who_reports_and_hears_nothing_dies_all_the_same() -> None:
    network = Network(1)
    network.form(3)
    network.blocked.update({("n1", "n0"): None, ("n2", "n0"): None})
    for number in range(10):
        network.report("n0", number, b"still here")
        network.run(1)
    assert network.nodes["n1"].states()["n0"] == "dead"


def test_nothing_is_kept_of_who_is_no_member() -> None:
    network = Network(1)
    network.form(2)
    network.nodes["n0"].swim.report(Report("stranger", 1, 0, b"x"))
    network.run(1)
    assert heard(network, "n1", of="stranger") is None


def test_the_largest_report_fits_a_datagram() -> None:
    name = "n" * NODE_ID_BYTES_MAX
    report = Report(name, (1 << 63) - 1, (1 << 62) - 1, bytes(GOSSIP_REPORT_BYTES_MAX))
    assert room_beside(News(report), name, "c" * 64) >= 0


def test_earlier_versions_pass_over_a_report() -> None:
    class Earlier(msgspec.Struct, array_like=True, tag=4):
        pass

    body = encoded(Datagram("a", "c", News(Report("a", 1, 0, b"x"))))
    assert msgspec.msgpack.decode(body, type=tuple[str, Earlier, tuple[()]]) == ("c", Earlier(), ())
