"""Draw everything about a run from its seed: nodes, limits, users, operations and overlaps."""

import random
from dataclasses import dataclass, replace
from typing import Any

from tests.accounting.operations import ENTRIES
from tests.accounting.operations.registry import Needs
from tests.accounting.users import User, draw_user

_SETTINGS = {
    "SPRAWL_STORAGE_MEMORY_MAX_SIZE": [16 << 20],
    "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": [2, 20],
    "SPRAWL_STORAGE_DISK_MAX_SIZE": [64 << 20, 256 << 20],
    "SPRAWL_DEFAULT_RETENTION_AGE_S": [7 * 86_400],
    "SPRAWL_SNAPSHOT_RATE": [1 << 20],
}
_BUCKET_SETTINGS = {"SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": [30, 60]}
# Without these, the other operations would have little to act on.
_ALWAYS_ENABLED = ("publish", "settle", "rejoin")
# A few operations are much more frequent in each run, which gives the run a theme.
_FAVORED_COUNT, _FAVORED_FACTOR = 4, 5
# Operations that are enabled together with the one that gives them something to act on.
_COMPANIONS = {"create_mirror": "import_records", "delete_topic": "undelete_topic"}


@dataclass(frozen=True)
class Step:
    """One operation. It has its own random numbers, so dropping other steps keeps its draws.

    Attributes:
        user: The index of the user that it acts for.
        overlaps: Whether it joins the group of the previous step, without a check between them.
    """

    operation: str
    seed: int
    user: int = 0
    overlaps: bool = False


@dataclass(frozen=True)
class Plan:
    """A run. Every subset of its steps is a valid run too.

    Attributes:
        has_users: Whether the nodes require authentication, and each user has its own token.
    """

    seed: int
    node_count: int
    has_bucket: bool
    has_users: bool
    user_count: int
    settings: dict[str, str]
    steps: tuple[Step, ...]

    def draw_users(self) -> list[User]:
        names = ("ann", "bob")[: self.user_count]
        return [draw_user(name, random.Random(f"{self.seed} {name}")) for name in names]


def draw_plan(seed: int, step_count: int, **fixed: Any) -> Plan:
    """Draw a plan, except for the fields in ``fixed``."""
    rng = random.Random(seed)
    node_count = rng.choice([1, 1, 1, 1, 3, 4])
    has_bucket, has_users, user_count = rng.random() < 0.5, rng.random() < 0.5, rng.randint(1, 2)
    plan = replace(Plan(seed, node_count, has_bucket, has_users, user_count, {}, ()), **fixed)
    choices = _SETTINGS | (_BUCKET_SETTINGS if plan.has_bucket else {})
    settings = {name: str(rng.choice(one)) for name, one in choices.items() if rng.random() < 0.4}
    return replace(plan, settings=settings, steps=_draw_steps(plan, rng, step_count))


def _draw_steps(plan: Plan, rng: random.Random, count: int) -> tuple[Step, ...]:
    """Draw groups of two or three steps from half of the operations, so that rare pairs meet.

    The last step restores whatever state the others have built.
    """
    is_met = {
        Needs.CLUSTER: plan.node_count > 1,
        Needs.BUCKET: plan.has_bucket,
        Needs.AUTHENTICATION: plan.has_users,
    }
    possible = {name for name, one in ENTRIES.items() if all(is_met[need] for need in one.needs)}
    optional = sorted(possible - {*_ALWAYS_ENABLED, *_COMPANIONS.values()})
    names = rng.sample(optional, len(optional) // 2)
    names += [_COMPANIONS[name] for name in names if name in _COMPANIONS]
    names += [name for name in _ALWAYS_ENABLED if name in possible]
    favored = rng.sample(names, _FAVORED_COUNT)
    weights = [ENTRIES[name].weight * (_FAVORED_FACTOR if name in favored else 1) for name in names]
    steps: list[Step] = []
    while len(steps) < count:
        for at, name in enumerate(rng.choices(names, weights, k=rng.choice([2, 3, 3]))):
            user = int(plan.user_count > 1 and rng.random() < 0.3)
            steps.append(Step(name, rng.randrange(10_000), user, overlaps=at > 0))
    restore = "restore_bucket" if plan.has_bucket and rng.random() < 0.7 else "back_up"
    ending = [Step(name, rng.randrange(10_000)) for name in ("rejoin", restore)]
    return (*steps[: count - len(ending)], *ending)
