"""What a node has to do in a second, measured.

In: the counts of the log, once in a few seconds. Out: ``Rates`` of the last whole interval. Invariant:
whoever asks gets the same, and costs nothing.
"""

import asyncio
from collections.abc import Callable, Mapping
from heapq import nlargest
from operator import itemgetter
from typing import Final, Protocol

from sprawl.clock import SECOND_NS, Clock
from sprawl.cluster.load import DELIVERY_WORK, SlotLoad, work
from sprawl.cluster.rates import Rates
from sprawl.limits import BALANCE_LOOK_S, BALANCE_MESSAGE_BYTES, LOAD_SLOTS_MAX

Slots = list[tuple[int, int, int]]
"""Slots with messages and bytes."""


class Appending(Protocol):
    """The log; ``sprawl._native.Engine``."""

    def take_work(self, count_max: int, record_bytes: int) -> tuple[Slots, Slots, tuple[int, int]]:
        """What was appended since the last call: the busiest slots led here, those led elsewhere, all led here."""


class Forecasting(Protocol):
    """What knows how busy slots will be soon; ``sprawl.predictor.slots.SlotForecasts``."""

    @property
    def peaks(self) -> Mapping[int, float]:
        """The most work a second of the next minutes, for slots of which that is known."""

    def add(self, work: Mapping[int, float]) -> None:
        """What there is to do a second, by slot."""


class Meter:
    """The meter of one node; ``delivered`` counts its deliveries since its start, ``take_delivered`` those of subscriptions by slot since it was called."""

    def __init__(
        self,
        log: Appending,
        clock: Clock,
        delivered: Callable[[], int],
        cpu_percent: Callable[[], float],
        forecasts: Forecasting | None = None,
        take_delivered: Callable[[], Mapping[int, int]] = dict,
    ) -> None:
        self.rates = Rates()
        self._log: Final = log
        self._clock: Final = clock
        self._delivered: Final = delivered
        self._cpu_percent: Final = cpu_percent
        self._forecasts: Final = forecasts
        self._take_delivered: Final = take_delivered
        self._looked_ns = clock.monotonic_ns()
        self._delivered_count = 0

    async def run(self, measured: Callable[[Rates], None]) -> None:
        """Measures, and tells of it at once, until it is cancelled."""
        while True:
            await asyncio.sleep(BALANCE_LOOK_S)
            self.look()
            measured(self.rates)

    def look(self) -> None:
        """Measures what was done since the last look."""
        now_ns, delivered = self._clock.monotonic_ns(), self._delivered()
        seconds = max(now_ns - self._looked_ns, 1) / SECOND_NS
        led, followed, (messages, size) = self._log.take_work(LOAD_SLOTS_MAX, BALANCE_MESSAGE_BYTES)
        works = {slot: work(*done) for slot, *done in led}
        for slot, count in self._take_delivered().items():
            works[slot] = works.get(slot, 0.0) + count * DELIVERY_WORK
        busiest = nlargest(LOAD_SLOTS_MAX, works.items(), key=itemgetter(1))
        rates = {slot: round(done / seconds, 1) for slot, done in busiest if done}
        peaks: Mapping[int, float] = {}
        if self._forecasts is not None:
            # Who follows a slot may lead it next, and knows its past then.
            others = {slot: round(work(*done) / seconds, 1) for slot, *done in followed}
            self._forecasts.add(rates | others)
            peaks = self._forecasts.peaks
        self.rates = Rates(
            self._cpu_percent(),
            round(messages / seconds, 1),
            round(size / seconds, 1),
            round((delivered - self._delivered_count) / seconds, 1),
            tuple(
                SlotLoad(slot, rates.get(slot, 0.0), peaks.get(slot, 0.0))
                for slot in {**rates, **peaks}
            ),
        )
        self._looked_ns, self._delivered_count = now_ns, delivered
