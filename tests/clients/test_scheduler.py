"""The Python and JavaScript schedulers make the same decisions.

A scenario in ``scheduler_scenarios.json`` names its sources with their ranks. Each step has a time in
milliseconds, the free capacity, an event, and the actions that must follow. ``strict`` scenarios have
Celery's rules, which JavaScript lacks. Pulls and polls are numbered from ``#1``.

| Event | Meaning |
|---|---|
| ``respond #N MESSAGE... [hold=MS]`` | A pull has completed |
| ``finish SOURCE MESSAGE...`` | Handlers have returned |
| ``durations SOURCE COUNT MS`` | That many jobs of that duration have run |
| ``released SOURCE`` | A release has completed |
| ``timer`` | The scheduler must have asked for this time |
| ``overlap SOURCE COUNT`` | Sets ``overlap_count`` |
| ``pause SOURCE``, ``close`` | The consumer pauses one source, or stops |
"""

import json
import math
import random
import subprocess
from pathlib import Path

import pytest

from sprawl.client._prefetch import PrefetchWindow
from sprawl.client._scheduler import Pull, Scheduler, SourceState, StopPoll, poll_wait_s
from sprawl.client.subscriptions import SubscriptionConfig
from tests.clients.drivers import JAVASCRIPT

HERE = Path(__file__).parent
SCENARIOS = json.loads((HERE / "scheduler_scenarios.json").read_text())
CONFIG = SubscriptionConfig(["jobs"], "earliest", "explicit", 30, 1_000, [1], 10, "", "key")


class Player:
    """Applies events to a scheduler, and describes its actions."""

    def __init__(self, ranks, *, is_strict=False):
        self.scheduler, self.sources, self.pulls = Scheduler(is_strict=is_strict), {}, []
        for name, rank in ranks.items():
            window = None if is_strict else PrefetchWindow(CONFIG, concurrency=1, size_max=512)
            self.sources[name] = SourceState(rank, poll_wait_s(CONFIG.lease_s), window)
            self.scheduler.add(self.sources[name])

    def play(self, at_ms, free_count, event):
        scheduler, now_s = self.scheduler, at_ms / 1000
        match event.split():
            case ["respond", number, *messages]:
                hold_s = int(messages.pop()[5:]) / 1000 if "hold=" in event else 0
                pull = self.pulls[int(number[1:]) - 1]
                scheduler.complete(pull, messages, len(messages), hold_s, now_s)
            case ["finish", name, *messages]:
                self.sources[name].acks.extend(messages)
            case ["durations", name, count, job_ms]:
                for _ in range(int(count)):
                    self.sources[name].window.record_job(float(job_ms) / 1000)
            case ["released", name]:
                scheduler.confirm_release(self.sources[name])
            case ["timer"]:
                assert scheduler.wake_s == pytest.approx(now_s)
                now_s = scheduler.wake_s
            case ["pause", name]:
                self.sources[name].is_paused = True
            case ["overlap", name, count]:
                self.sources[name].overlap_count = int(count)
            case ["close"]:
                for source in self.sources.values():
                    scheduler.close(source, now_s)
            case other:
                assert not other
        return [self.describe(action) for action in scheduler.advance(free_count, now_s)]

    def describe(self, action):
        if isinstance(action, StopPoll):
            return f"stop #{self.pulls.index(action.pull) + 1}"
        name = next(name for name, source in self.sources.items() if source is action.source)
        if not isinstance(action, Pull):
            return " ".join([type(action).__name__.lower(), name, *action.messages])
        self.pulls.append(action)
        text = f"{'poll' if action.wait_s else 'pull'} #{len(self.pulls)} {name} max={action.count}"
        return " ".join([text, "ack", *action.acks]) if action.acks else text


class RandomRun:
    """A worker and a node with random delays, which records its steps as a scenario."""

    def __init__(self, seed, *, is_strict=False):
        self.rng = rng = random.Random(seed)
        self.ranks = {f"s{n}": rng.randrange(2) if is_strict else n for n in range(1 + seed % 3)}
        self.player, self.is_strict = Player(self.ranks, is_strict=is_strict), is_strict
        self.free_count, self.job_ms_max = rng.choice([1, 2, 8]), rng.choice([1, 30, 2_000])
        self.queues = {name: [] for name in self.ranks}
        self.now_ms, self.events, self.polls, self.steps = 0.0, [], {}, []
        self.published, self.started, self.acked = [], [], []
        for _ in range(30):
            self.later(20_000, self.publish, rng.choice(list(self.ranks)), rng.choice([1, 1, 40]))

    def run(self):
        self.step("overlap s0 2" if self.is_strict else "")
        while self.events or self.player.scheduler.wake_s < math.inf:
            self.events.sort(key=lambda event: -event[0])
            timer_ms = self.player.scheduler.wake_s * 1000 + 0.001
            if self.events and self.events[-1][0] < timer_ms:
                self.now_ms, function, arguments = self.events.pop()
                function(*arguments)
            else:
                self.now_ms = timer_ms
                self.step("")
        return {"name": "random", "sources": self.ranks, "steps": self.steps}

    def later(self, delay_ms_max, function, *arguments):
        self.events.append((self.now_ms + self.rng.random() * delay_ms_max, function, arguments))

    def publish(self, name, count):
        messages = [f"m{len(self.published) + n}" for n in range(count)]
        self.published += messages
        self.enqueue(name, messages)

    def enqueue(self, name, messages):
        self.queues[name] += messages
        for number, (polled, count) in list(self.polls.items()):
            if polled == name and self.queues[name]:
                del self.polls[number]
                self.serve("pull", number, name, count)

    def serve(self, kind, number, name, count):
        queue = self.queues[name]
        if kind == "poll" and not queue and not self.player.pulls[int(number[1:]) - 1].is_stopping:
            self.polls[number] = name, count
        else:
            self.later(5, self.step, " ".join(["respond", number, *queue[:count]]))
            del queue[:count]

    def take_back(self, name, messages):
        self.enqueue(name, messages)
        self.later(5, self.step, f"released {name}")

    def finish(self, name, message):
        if self.player.sources[name].window is not None:
            self.step(f"durations {name} 1 {self.rng.random() * self.job_ms_max}")
        self.free_count += 1
        self.step(f"finish {name} {message}")

    def step(self, event):
        actions = self.player.play(self.now_ms, self.free_count, event)
        self.steps.append([self.now_ms, self.free_count, event, actions])
        for action in actions:
            match action.split():
                case ["pull" | "poll" as kind, number, name, limit, *acks]:
                    self.acked += acks[1:]
                    self.later(5, self.serve, kind, number, name, int(limit[4:]))
                case ["start", name, *messages]:
                    self.started += messages
                    self.free_count -= len(messages)
                    for message in messages:
                        self.later(self.job_ms_max, self.finish, name, message)
                case ["ack", _, *messages]:
                    self.acked += messages
                case ["release", name, *messages]:
                    self.later(5, self.take_back, name, messages)
                case ["stop", number] if self.polls.pop(number, None):
                    self.later(5, self.step, f"respond {number}")
        assert self.free_count >= 0


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["name"])
def test_python_follows_the_scenario(scenario):
    player = Player(scenario["sources"], is_strict=scenario.get("strict", False))
    for *step, actions in scenario["steps"]:
        assert player.play(*step) == actions, step


def test_a_backlog_is_noticed_although_every_poll_asks_for_one_message():
    player = Player({"a": 0})
    player.play(0, 1, "")
    actions = player.play(1, 1, "respond #1")
    for number in range(2, 66):
        assert actions[0].startswith("poll")
        player.play(number, 1, f"respond #{number} m")
        actions = player.play(number, 1, "finish a m")
    assert actions == ["pull #66 a max=1 ack m"]


@pytest.mark.parametrize("is_strict", [False, True])
def test_every_message_is_started_and_acked_once_although_no_poll_times_out(is_strict):
    for seed in range(40):
        (run := RandomRun(seed, is_strict=is_strict)).run()
        assert sorted(run.started) == sorted(run.acked) == sorted(run.published), seed
        assert {name for name, _ in run.polls.values()} == run.ranks.keys(), seed


@JAVASCRIPT
@pytest.mark.usefixtures("compiled_client")
def test_javascript_follows_the_scenarios_and_random_runs_of_python():
    scenarios = [one for one in SCENARIOS if not one.get("strict")]
    scenarios += [RandomRun(seed).run() for seed in range(40)]
    output = subprocess.check_output(
        ["node", HERE / "scheduler_player.mjs"], input=json.dumps(scenarios), text=True
    )
    for scenario, results in zip(scenarios, json.loads(output), strict=True):
        for (*step, actions), result in zip(scenario["steps"], results, strict=True):
            assert result == actions, (scenario["name"], step)
