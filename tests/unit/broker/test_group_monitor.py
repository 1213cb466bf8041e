"""The lag, diagnoses and metrics of consumer groups, with a manual clock."""

import shlex
from unittest.mock import Mock

import pytest

from sprawl.broker.diagnosis.group_rules import GroupObservation
from sprawl.broker.groups import lag, offset_lookups
from sprawl.broker.groups.monitor import GroupMonitor
from sprawl.broker.groups.offset_lookups import OffsetLookups
from sprawl.broker.groups.report import report_group
from sprawl.broker.groups.start_offsets import StartOffsets
from sprawl.broker.topics.stats import partition_keys
from sprawl.delivery.groups.memberships import Member, Membership
from sprawl.delivery.groups.offset_format import MIRRORED_EPOCH
from sprawl.delivery.groups.offsets import Commit
from sprawl.limits import GROUP_ABANDONED_S, SUBSCRIPTION_SERIES_MAX
from sprawl.metrics.labeled import OTHER
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.group_log import Log


class Coordinator(Log):
    """Coordinates groups on a topic whose offsets 10 to 999 were appended at the start."""

    def __init__(self):
        super().__init__()
        self.now_ns = self.append_ns = SECOND_NS
        self.queries, self.config, self.is_mirror = [], {}, False
        self.mirrors = Mock(get=lambda _: self.is_mirror)
        self.partitions = [{}]
        self.groups = self.open()
        self.groups.offsets._now_ns = lambda: self.now_ns
        self.lookups, self.lookup_requests_count = OffsetLookups(lambda: self.now_ns), 0
        self.monitor = GroupMonitor(
            engine=self,
            partitions=None,
            start_offsets=StartOffsets(self, self.find_lookups),
            times=self,
            subscription_names=(),
            now_ns=lambda: self.now_ns,
        )
        self.sampler = lag.GroupLag(self.groups, self.monitor)

    def get_topic(self, name):
        topic = super().get_topic(name) | {"config": self.config}
        return topic | {"partitions": [topic["partitions"][0] | one for one in self.partitions]}

    def append(self, count, partition=0):
        fields = {"high_offset": 1000 + count, "records": 990 + count, "newest_ns": self.now_ns}
        self.partitions[partition] = fields

    async def offsets(self, keys, _at_ns):
        return dict.fromkeys(keys, Mock(at_time=1000))

    def list_offsets(self, position, client=("", "")):
        topic_id, _ = partition_keys(self.get_topic("t")["topic_id"], 1)[0]
        self.lookups.record(client, topic_id, is_earliest=position == "earliest")

    async def find_lookups(self, request):
        self.lookup_requests_count += 1
        return self.lookups.find(request.clients, request.target.topic_id)

    async def lag(self):
        (status,) = await self.monitor.measure([report_group(self.groups, "g")])
        return status.lag

    async def find_append_times(self, queries):
        self.queries += queries
        return dict.fromkeys(queries, self.append_ns)

    def join(self, state="Stable"):
        member = Member(member_id="m", session_timeout_s=9, rebalance_timeout_s=9)
        group = Mock(topics={"t"}, snapshot=lambda: Membership("g", state, members=(member,)))
        self.groups.memberships.attach(Mock(active_group=lambda _: group))

    def commit(self, offset, name="g", epoch=-1):
        self.groups.offsets.store(name, {"t": {0: Commit(offset, "", epoch)}})

    async def after(self, seconds):
        self.now_ns += seconds * SECOND_NS
        (status,) = await self.monitor.measure([report_group(self.groups, "g")])
        return status.diagnosis and f"{status.diagnosis.severity} {status.diagnosis.code}"


@pytest.fixture
def node():
    return Coordinator()


@pytest.mark.parametrize(
    ("state", "offset", "seconds", "expected"),
    [
        (None, 1000, 600, None),
        (None, 500, 59, None),
        (None, 500, 60, "warning no_consumer"),
        (None, 500, GROUP_ABANDONED_S, "info no_consumer"),
        (None, 1001, 0, "warning offset_out_of_range"),
        ("Stable", 0, 0, "info messages_lost"),
        ("Stable", 1000, 600, None),
        ("Stable", 500, 59, None),
        ("Stable", 500, 60, "warning consumer_stalled"),
        ("Stable", -1, 60, "warning no_commits"),
        ("PreparingRebalance", 500, 60, "warning rebalance_stuck"),
    ],
)
async def test_finding(node, state, offset, seconds, expected):
    node.commit(offset)
    if state:
        node.join(state)
    await node.after(0)
    assert await node.after(seconds) == expected


async def test_an_abandoned_group_stays_a_warning_while_it_keeps_messages(node):
    node.config = {"retention": {"acknowledged": True}}
    node.commit(500)
    assert await node.after(GROUP_ABANDONED_S) == "warning no_consumer"


@pytest.mark.parametrize(
    ("step", "age_s", "expected"),
    [
        (0, 0, "warning consumer_stalled"),
        (1, 0, "info consumer_lagging"),
        (1, 150, "warning loss_imminent"),
    ],
)
async def test_consumer_that_commits_without_being_a_member(node, step, age_s, expected):
    node.config = {"retention": {"age_s": age_s}}
    for turn in range(4):
        node.commit(500 + turn * step)
        found = await node.after(30)
    assert found == expected


@pytest.mark.parametrize("has_members", [False, True])
async def test_remedy_for_a_stall_depends_on_the_members(node, has_members):
    if has_members:
        node.join()
    for _ in range(4):
        node.commit(500)
        await node.after(30)
    (status,) = await node.monitor.measure([report_group(node.groups, "g")])
    assert ("the member that" if has_members else "has no members") in status.diagnosis.action


@pytest.mark.parametrize("code", ["no_consumer", "consumer_stalled"])
@pytest.mark.parametrize(
    ("delays_s", "threshold_s"),
    [
        ([300, 300], 600),
        ([300, 1, 300, 1], 600),
        ([5, 5, 300], 60),
        ([300, 300, 5, 5, 5], 60),
        ([7200, 7200], 1800),
    ],
)
async def test_stall_threshold_follows_the_commit_interval(node, code, delays_s, threshold_s):
    if code == "consumer_stalled":
        node.join()
    for offset, delay_s in enumerate([*delays_s, threshold_s - 1], 500):
        node.commit(offset)
        await node.after(0)
        found = await node.after(delay_s)
    assert found == "info consumer_lagging"
    assert await node.after(1) == f"warning {code}"


async def test_rare_commits_without_lag_do_not_delay_a_warning(node):
    for offset in (500, 1000, 1000, 1000, 500):
        node.commit(offset)
        await node.after(0)
        found = await node.after(600 if offset == 1000 else 60)
    assert found == "warning no_consumer"


async def test_new_consumer_has_a_minute_to_commit(node):
    node.commit(500)
    await node.after(0)
    await node.after(600)
    node.join()
    assert await node.after(1) == "info consumer_lagging"


async def test_consumer_at_the_end_needs_no_offset_until_a_record_arrives(node):
    node.join()
    node.list_offsets("latest")
    await node.after(0)
    assert await node.after(600) == "info no_commits"
    assert await node.lag() is None
    node.append(3)
    node.append_ns = node.now_ns
    assert await node.after(1) is None
    assert await node.after(60) == "warning no_commits"
    assert await node.lag() == 3


@pytest.mark.parametrize(
    ("offset", "expected_lag", "expected"),
    [(1000, 990, "warning no_commits"), (1005, None, "warning no_commits")],
    ids=["earliest", "unknown"],
)
async def test_older_records_count_if_the_group_reads_them_in_another_partition(
    node, offset, expected_lag, expected
):
    node.partitions = [{}, {}]
    node.join()
    await node.after(0)
    node.now_ns += SECOND_NS
    node.append(offset - 1000)
    node.commit(offset)
    await node.after(0)
    assert (await node.after(60), await node.lag()) == (expected, expected_lag)


@pytest.mark.parametrize(
    ("positions", "client", "expected"),
    [
        (["earliest"], ("", ""), ("warning no_commits", 990)),
        (["latest"], ("", ""), ("info no_commits", None)),
        (["latest", "earliest"], ("", ""), ("warning no_commits", None)),
        (["earliest", "latest"], ("", ""), ("warning no_commits", None)),
        (["earliest"], ("other", ""), ("warning no_commits", None)),
        (["earliest"], ("", "10.0.0.9"), ("warning no_commits", None)),
    ],
)
async def test_older_records_count_if_the_members_asked_only_for_the_earliest_offset(
    node, positions, client, expected
):
    node.join()
    for position in positions:
        node.list_offsets(position, client)
        await node.after(1)
    assert (await node.after(62), await node.lag()) == expected
    requests_count = node.lookup_requests_count
    node.list_offsets("earliest")
    assert (await node.after(1), await node.lag()) == expected
    assert node.lookup_requests_count == requests_count


async def test_a_backlog_in_one_partition_gives_no_lag_to_one_that_started_at_the_end(node):
    node.partitions = [{}, {}]
    node.commit(500)
    node.join()
    node.list_offsets("latest")
    await node.after(0)
    node.now_ns += SECOND_NS
    node.commit(1000)
    await node.after(0)
    assert (await node.after(60), await node.lag()) == ("info no_commits", 0)


def test_the_oldest_offset_lookup_is_evicted(monkeypatch):
    monkeypatch.setattr(offset_lookups, "_ENTRIES_MAX", 2)
    lookups = OffsetLookups(lambda: 7)
    for topic_id in (1, 2, 1, 3):
        lookups.record(("app", "host"), topic_id, is_earliest=True)
    assert [lookups.find([("app", "host")], one).earliest_ns for one in (1, 2, 3)] == [7, 0, 7]


async def test_a_rebalance_does_not_move_the_start_of_a_partition_without_a_commit(node):
    node.groups.memberships._now_ns = lambda: node.now_ns
    node.groups.memberships.save(Membership("g"))
    node.join()
    node.list_offsets("latest")
    node.now_ns += SECOND_NS
    node.append(7)
    for _ in range(3):
        await node.after(30)
        node.groups.memberships.save(Membership("g"))
    assert (await node.after(0), await node.lag()) == ("warning no_commits", 7)


@pytest.mark.parametrize("had_members", [False, True])
async def test_a_stopped_group_has_an_unknown_lag_where_it_never_committed(node, had_members):
    node.partitions = [{}, {}]
    node.groups.memberships._now_ns = lambda: node.now_ns
    node.commit(1000)
    if had_members:
        node.groups.memberships.save(Membership("g", generation=2))
    await node.after(0)
    expected = ("warning no_commits", None) if had_members else (None, 0)
    assert (await node.after(60), await node.lag()) == expected
    assert await node.after(GROUP_ABANDONED_S) is None


async def test_an_unknown_lag_in_one_partition_leaves_that_of_others_in_the_metrics(node):
    node.partitions = [{}, {}]
    node.commit(500)
    node.join()
    await node.sampler.sample()
    assert (await node.lag(), node.sampler.values(bool)["g"].lag) == (None, 500)


async def test_a_gap_after_the_committed_offset_is_reported(node):
    node.partitions = [{"high_offset": 1000 + 2**24}]
    node.commit(1000)
    assert await node.after(0) == "info offset_gap"


@pytest.mark.parametrize(("records", "expected"), [(990, "info offset_gap"), (990 + 2**24, None)])
async def test_a_gap_is_reported_for_a_day_after_the_group_has_crossed_it(node, records, expected):
    node.partitions = [{"high_offset": (end := 1000 + 2**24), "records": records}]
    node.commit(999)
    assert not node.groups.offsets.replace("g", [("t", (0, 1), ((0, end, None),))])
    node.commit(end - 1)
    node.commit(end)
    assert await node.after(60) == expected
    node.groups = node.open()
    assert await node.after(86_339) == expected
    assert await node.after(1) is None
    node.groups.delete("g")
    assert not node.records


async def test_a_pass_measures_a_bounded_number_of_groups_and_those_in_use(node, monkeypatch):
    monkeypatch.setattr(lag, "_PASS_OFFSETS_MAX", 55)
    monkeypatch.setattr(lag, "SUBSCRIPTION_SERIES_MAX", 2)
    monkeypatch.setattr(lag, "report_group", report := Mock(wraps=report_group))

    async def sample():
        report.reset_mock()
        await node.sampler.sample()
        assert report.call_count <= 10
        return sum(one.lag for one in node.sampler.values(bool).values())

    for number in range(50):
        node.commit(999, f"g{number:02}")
    node.now_ns += 7_200 * SECOND_NS
    assert [await sample() for _ in range(20)][-1] == 50
    node.commit(900, "g25")
    node.groups.delete("g26")
    assert await sample() == 48 + 100
    node.append(1)
    assert [await sample() for _ in range(11)][-1] == 48 + 100 + 49


async def test_offsets_without_readable_records_are_not_a_stall(node):
    node.commit(500)
    node.append_ns = 0
    assert await node.after(600) is None


async def test_copied_offsets_need_a_consumer_once_the_mirror_is_promoted(node):
    node.commit(500, epoch=MIRRORED_EPOCH)
    node.is_mirror = True
    assert await node.after(600) is None
    node.is_mirror = False
    assert await node.after(0) == "warning no_consumer"


async def test_passes_take_turns_to_read_and_look_up_an_offset_once(node, monkeypatch):
    monkeypatch.setattr(lag, "_READS_S_MAX", 0)
    for offset in range(100, 400):
        node.commit(offset, f"g{offset}")
    node.now_ns += 90 * SECOND_NS
    for count in (100, 200, 300, 300):
        await node.sampler.sample()
        assert len(node.queries) == len(node.monitor.stuck) == count
    assert node.sampler.values(bool)["g399"] == (601, 0, 90, 1)
    node.groups.delete("g398")
    await node.sampler.sample()
    assert list(node.monitor.stuck_names("g396")) == ["g397", "g399"]


async def test_groups_with_the_least_lag_share_a_metric_label(node):
    for count in range(1, SUBSCRIPTION_SERIES_MAX + 3):
        node.commit(1000 - count, f"g{count}")
    node.commit(0, "before-start")
    await node.sampler.sample()
    values = node.sampler.values(bool)
    assert len(values) == SUBSCRIPTION_SERIES_MAX + 1
    assert (values["before-start"].lag, values[OTHER].lag) == (990, 1 + 2 + 3)


def test_command_quotes_the_group_name():
    name = "-it's; $a b"
    assert shlex.split(GroupObservation(name, []).command("show"))[3:] == ["--", name]
