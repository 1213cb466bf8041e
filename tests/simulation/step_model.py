"""A model of the confirmed steps of jobs, and the handler that runs them. No I/O.

Each value names the attempt that has written it, so a stale or a repeated write is recognized.
"""

import json
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

type Json = dict[str, Any]

STAGE_KINDS: Final = ("step", "signal", "sleep")
_PARTS_COUNT: Final = 2
_SLEEP_S: Final = 1
_EVENT: Final = re.compile(r"id: (\d+)\n(event: discard\n)?data: (.*)\n\n")


@dataclass(eq=False)
class Job:
    """A job whose handler runs ``stages`` in order. A stage is named after its index.

    Attributes:
        results: The value of each finished stage that any response has shown.
        signals: The confirmed signals.
        rejected_signals: Those whose error has said that nothing was stored.
        first_replays: By attempt, the stages that had finished when it began.
        output: By event id, the stage, attempt and part of each event that a reader has kept.
        is_complete: All stages have finished, and all checks have passed.
    """

    name: str
    id: str
    stages: list[str]
    results: dict[str, Any] = field(default_factory=dict)
    signals: list[str] = field(default_factory=list)
    rejected_signals: list[str] = field(default_factory=list, repr=False)
    first_replays: dict[int, set[str]] = field(default_factory=dict, repr=False)
    output: dict[int, list[Any]] = field(default_factory=dict, repr=False)
    last_event_id: str = field(default="0", repr=False)
    is_complete: bool = field(default=False, repr=False)

    @property
    def lacks_signals(self) -> bool:
        return not self.is_complete and len(self.signals) < self.stages.count("signal")

    @property
    def has_all_output(self) -> bool:
        """Whether the reader has exactly the output of the attempts that have stored the steps."""
        steps = [str(index) for index, kind in enumerate(self.stages) if kind == "step"]
        expected = [[one, self.results[one], n] for one in steps for n in range(_PARTS_COUNT)]
        return list(self.output.values()) == expected

    def apply_entries(self, entries: list[Json]) -> set[str]:
        """Check the entries of a response, and return the stages that have finished."""
        finished = [one for one in entries if one["kind"] in {"step", "received", "elapsed"}]
        for entry in finished:
            name, value = entry["name"], entry.get("value", {}).get("json")
            assert name.isdecimal(), f"a stale attempt has stored {entry}"
            assert self.results.setdefault(name, value) == value, f"{self} has another {entry}"
            for attempt, seen in self.first_replays.items() if entry["kind"] == "step" else ():
                is_late = value < attempt and name not in seen
                assert not is_late, (
                    f"a stale attempt has stored {entry} after attempt {attempt} began"
                )
        received = [one for one in self.results.values() if isinstance(one, str)]
        assert len(set(received)) == len(received), f"{self} has received a signal twice"
        return {one["name"] for one in finished}

    def apply_replay(self, entries: list[Json]) -> set[str]:
        """Like ``apply_entries``, for all entries of the job."""
        finished = self.apply_entries(entries)
        assert finished == self.results.keys(), f"a confirmed step of {self} is missing: {entries}"
        stored = Counter(one["value"]["json"] for one in entries if one["kind"] == "signal")
        assert stored.keys() >= set(self.signals), f"a confirmed signal of {self} is missing"
        assert max(stored.values(), default=1) == 1, f"a signal is stored twice: {stored}"
        assert stored.keys().isdisjoint(self.rejected_signals), f"a rejected signal is in {stored}"
        received = [one["value"]["json"] for one in entries if one["kind"] == "received"]
        assert received == list(stored)[: len(received)], f"{self} has skipped a signal: {stored}"
        return finished

    def check_timeline(self, entries: list[Json]) -> None:
        assert len(self.apply_replay(entries)) == len(self.stages)

    def apply_signal_response(self, value: str, body: Json | None) -> None:
        if body is not None and "job_id" in body:
            self.signals.append(value)
        elif body is not None:
            assert body["retryable"], body
            self.rejected_signals += [value] * (body["outcome"] == "none")

    def apply_events(self, text: str) -> None:
        for self.last_event_id, is_discard, data in _EVENT.findall(text):  # a cursor
            if is_discard:
                for event_id in json.loads(data)["ids"]:
                    self.output.pop(event_id, None)
                continue
            stage, attempt, part = value = json.loads(data)["json"]
            assert stage.isdecimal(), f"a stale attempt has written the output {value}"
            earlier = [one for one in self.output.values() if one[0] == stage]
            expected = [[stage, attempt, number] for number in range(part)]
            assert earlier == expected, f"the output of {self} mixes {earlier} and {value}"
            self.output[int(self.last_event_id)] = value


@dataclass(eq=False)
class Attempt:
    """One run of a handler. Later attempts have higher ids.

    Attributes:
        has_ended: The broker has confirmed the end of its lease, or has delivered the job again.
        has_stopped: Its worker sends no new request.
        finished: The stages that it skips, or None before its first response.
    """

    job: Job
    ack_id: str
    id: int
    has_ended: bool = False
    has_stopped: bool = False
    finished: set[str] | None = None
    requests_count: int = 0
    parts_count: int = 0

    @property
    def is_running(self) -> bool:
        return not (self.has_ended or self.has_stopped)

    def next_request(self) -> Json | None:
        """Return the handler's next request, or None if it returns."""
        if self.finished is None:
            return self._request(after=0)
        if (index := len(self.finished)) == len(self.job.stages):
            return None
        name = str(index)
        match self.job.stages[index]:
            case "signal":
                return self._request(wait={"name": name, "signal": "go"})
            case "sleep":
                return self._request(wait={"name": name, "timeout_s": _SLEEP_S})
        if self.parts_count == _PARTS_COUNT:
            return self._request(write=[_write("step", self.id, name=name)])
        output = _write("output", [name, self.id, self.parts_count], step=name)
        return self._request(write=[output, _write("cursor", self.id, name="position")])

    def stale_request(self) -> Json:
        """Return a request whose writes must never be seen."""
        output = _write("output", ["stale", self.id, 0])
        return self._request(write=[output, _write("step", self.id, name="stale")])

    def check_lease(self, result: Json) -> None:
        if result["result"] != "stale":
            assert result["result"] in {"ok", "suspended"}, result
            assert not self.has_ended, f"the stale attempt {self.id} got {result}"
        self.has_ended |= result["result"] == "suspended"

    def apply_result(self, request: Json, result: Json) -> None:
        self.check_lease(result)
        if result["result"] != "ok":
            self.has_stopped = True
        elif self.finished is None:
            self.finished = self.job.apply_replay(result["entries"])
            self.job.first_replays[self.id] = set(self.finished)
        elif "wait" in request:
            self.finished |= self.job.apply_entries(result["entries"])
        elif (write := request["write"][0])["kind"] == "step":
            self.finished |= self.job.apply_entries([write, *result["entries"]])
            self.parts_count = 0
        else:
            self.parts_count += 1

    def _request(self, **fields: object) -> Json:
        self.requests_count += 1
        return {"ack_id": self.ack_id, "number": self.requests_count, **fields}


def _write(kind: str, value: object, **fields: str) -> Json:
    return {"kind": kind, "value": {"json": value}, **fields}
