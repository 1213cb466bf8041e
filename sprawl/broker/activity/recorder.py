"""Sample this node's part of the rates and backlogs, from counters that it keeps anyway."""

from collections import deque
from collections.abc import Mapping
from typing import Final

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.activity.history import History, Sample
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.monitoring import (
    ActivityReport,
    ActivityScope,
    ReportActivity,
)
from sprawl.delivery.subscriptions.metrics import DeliveryMetrics
from sprawl.limits import ACTIVITY_SAMPLES_MAX, ACTIVITY_STEP_S
from sprawl.metrics.labeled import OTHER
from sprawl.metrics.registry import counter

_BACKLOG_METRICS: Final = ("backlog", "backlog_s", "dead_letters", "due")
METRICS: Final[Mapping[ActivityScope, tuple[str, ...]]] = {
    "cluster": ("published_per_s", "delivered_per_s", *_BACKLOG_METRICS),
    "topics": ("published_per_s",),
    "subscriptions": ("acked_per_s", "in_flight", *_BACKLOG_METRICS),
}
"""The metrics of each scope, in the order of a sample's values."""

# Dead letters are counted in one step, measured within a second, and sampled in the next step.
_WARM_UP_S: Final = 2 * ACTIVITY_STEP_S + 1


class ActivityRecorder:
    """Keeps the recent samples of one node in memory."""

    def __init__(self, engine: Engine, view: NodeView, metrics: DeliveryMetrics) -> None:
        self._engine: Final = engine
        self._node_view: Final = view
        self._metrics: Final = metrics
        self._histories: Final = {scope: History(len(names)) for scope, names in METRICS.items()}
        self.leaders: Final = deque[frozenset[str]](maxlen=ACTIVITY_SAMPLES_MAX)
        """The nodes that led slots at each sample, oldest sample first."""
        self._samples_count = 0
        self._sampled_at_s = 0.0
        self._first_report_at_s: float | None = None
        # The counters at the previous sample.
        self._appended = self._delivered = 0
        self._published_by_topic: dict[str, int] = {}
        self._acked_by_subscription: dict[str, int] = {}

    async def run(self) -> None:
        """Sample periodically, until cancelled."""
        await background.every("broker.activity", ACTIVITY_STEP_S, self.sample)

    def report(self, request: ReportActivity) -> ActivityReport:
        """Return the latest samples.

        Like a metrics scrape, the first report makes the node count dead letters and the backlog of
        sharded subscriptions without consumers.
        """
        now_s = self._node_view.uptime_s()
        if self._first_report_at_s is None:
            self._first_report_at_s, self._metrics.is_scraped = now_s, True
        if not self._samples_count:
            self.sample()
        history = self._histories[request.scope]
        return ActivityReport(
            self._node_view.node_id,
            history.latest(request.count, request.name),
            count=min(request.count, self._samples_count),
            age_s=max(0.0, now_s - self._sampled_at_s),
            is_truncated=history.is_truncated,
            is_warming_up=now_s - self._first_report_at_s < _WARM_UP_S,
        )

    def sample(self) -> None:
        """Append one sample to every history, or several if the node was paused."""
        now_s = self._node_view.uptime_s()
        elapsed_s, self._sampled_at_s = max(now_s - self._sampled_at_s, 0.001), now_s
        repeats = min(max(round(elapsed_s / ACTIVITY_STEP_S), 1), ACTIVITY_SAMPLES_MAX)
        self._samples_count += repeats
        leaders = frozenset(filter(None, +self._node_view.cluster.slot_counts()[0]))
        self.leaders.extend([leaders] * repeats)

        stats = self._engine.stats()
        appended, delivered = (counter(stats, f"messages_{n}") for n in ("received", "delivered"))
        topics = {} if appended == self._appended else self._sample_topics(elapsed_s)
        subscriptions = self._sample_subscriptions(elapsed_s)
        _, _, backlogs, ages, dead_letters, due = zip(
            *(one.values for one in subscriptions.values()), strict=True
        )
        totals = (
            sum(one.values[0] for one in topics.values()),
            (delivered - self._delivered) / elapsed_s,
            sum(backlogs),
            max(ages),
            sum(dead_letters),
            sum(due),
        )
        self._appended, self._delivered = appended, delivered

        scopes: dict[ActivityScope, dict[str, Sample]] = {
            "cluster": {"": Sample(totals)},
            "topics": topics,
            "subscriptions": subscriptions,
        }
        for scope, samples in scopes.items():
            shared = samples.pop(OTHER, Sample(()))
            self._histories[scope].append(samples, repeats, is_truncated=any(shared.values))

    def _sample_topics(self, elapsed_s: float) -> dict[str, Sample]:
        traffic = self._engine.activity.topic_traffic(self._node_view.now_ns())
        before = self._published_by_topic
        self._published_by_topic = {name or OTHER: messages for name, messages, _ in traffic}
        return {
            name: Sample((_increase(before.get(name, 0), published) / elapsed_s,))
            for name, published in self._published_by_topic.items()
        }

    def _sample_subscriptions(self, elapsed_s: float) -> dict[str, Sample]:
        now_ns, before = self._node_view.now_ns(), self._acked_by_subscription
        self._acked_by_subscription, samples = {}, {}
        for name, series in self._metrics.all_series():
            now = series.values(now_ns)
            self._acked_by_subscription[name] = now.acked
            rate = _increase(before.get(name, 0), now.acked) / elapsed_s
            backlog = (now.backlog, now.oldest_age_s, now.dead_letter_depth, now.due)
            samples[name] = Sample((rate, now.in_flight, *backlog), series.topics)
        return samples


def _increase(before: int, after: int) -> int:
    """Return the growth of a counter, which restarts at zero when its series is replaced."""
    return after - before if after >= before else after
