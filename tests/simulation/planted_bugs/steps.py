"""Bugs in the steps, signals and output of jobs."""

from collections.abc import Sequence
from typing import Final

from sprawl._hot.step_table import StepLog
from sprawl.broker.steps import service
from sprawl.broker.steps.cleaner import StepCleaner
from sprawl.broker.steps.service import Steps
from sprawl.broker.steps.store import StepStore
from tests.simulation.planted_bugs.bug import PlantedBug


def _step_before_commit() -> None:
    """A step or a signal is confirmed before it is committed."""

    async def commit(_self: StepStore, _logs: object) -> None:
        pass

    StepStore.commit = commit


def _stale_step() -> None:
    """Every signed ack id may store steps."""

    async def check(
        _self: Steps, _live: object, requests: Sequence[object], _: object
    ) -> list[str]:
        return ["ok"] * len(requests)

    Steps._check_leases = check


def _signal_without_wake() -> None:
    """A signal leaves its job suspended."""
    StepLog.wait_to_end = lambda _: None


def _signal_retried() -> None:
    """The router repeats a signal that an edit has interrupted after its write."""
    service._Writes.__exit__ = lambda *_: None


def _output_kept() -> None:
    """A new attempt keeps the output of an unfinished step."""

    def begin(self: StepLog, attempt_id: str, _now_ms: int) -> None:
        self.attempt_id, self.request_number = attempt_id, 0

    StepLog.begin_attempt = begin


def _steps_cleaned_early() -> None:
    """The cleaner takes every job for finished."""

    async def may_run(*_: object) -> bool:
        return False

    StepCleaner._may_run = may_run


BUGS: Final = {
    "step-before-commit": PlantedBug(
        _step_before_commit, failure="a confirmed (step|signal) of .* is missing|the output of"
    ),
    "stale-step": PlantedBug(_stale_step, failure="the stale attempt"),
    "signal-without-wake": PlantedBug(_signal_without_wake, failure="no job is delivered"),
    "signal-retried": PlantedBug(_signal_retried, failure="a signal is stored twice"),
    "output-kept": PlantedBug(_output_kept, failure="the output of .* mixes"),
    "steps-cleaned-early": PlantedBug(
        _steps_cleaned_early, failure="a confirmed (step|signal) of .* is missing"
    ),
}
