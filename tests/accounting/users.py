"""The users of a run. Each has its own topics and subscriptions, whose names start with its own."""

import random
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]

TOPIC_CONFIGS: dict[str, Json] = {
    "jobs": {"partitions": 3},
    # The lag keeps background compaction from racing with other operations.
    "state": {"partitions": 2, "cleanup_policy": "compact", "min_compaction_lag_s": 3_600},
}
_SUBSCRIPTION_CONFIGS: dict[str, Json] = {
    "ordered": {"topics": ["jobs", "state"], "order": "key", "max_attempts": 2},
    "unordered": {"topics": ["jobs"], "order": "none", "max_attempts": 0},
    "fair": {
        "topics": ["jobs", "state"],
        "order": "none",
        "max_attempts": 3,
        "fair": True,
        "max_in_flight_per_key": 2,
    },
}
# No limit here removes or rejects a message of a run. Operations lower them for a while.
_TOPIC_SETTINGS: dict[str, list[object]] = {
    "partitions": [1, 2, 3, 5],
    "partitioner": ["xxh3", "murmur2"],
    "discard": ["new", "old"],
    "dedup_window_s": [3_600, 86_400],
    "time_basis": ["append", "record"],
    "max_message_bytes": [4_096, 1 << 20],
    "retention": [{"age_s": 86_400}, {"count": 1 << 40}, {"bytes": 1 << 30}],
}
_SUBSCRIPTION_OPTIONS: dict[str, list[object]] = {
    "max_in_flight": [3, 1_000],
    "max_rate": [1_000],
    "retry": [[0.3], [0, 0.5]],
    "lease_s": [120, 600],
    "idle_expiry_s": [86_400],
}
_QUOTAS: dict[str, list[int]] = {
    "partitions": [500],
    "stored_bytes": [1 << 30],
    "read_bytes_per_s": [1 << 30],
}


@dataclass
class User:
    """A user with its initial settings. The default is the only user of a scripted run."""

    name: str = ""
    topics: dict[str, Json] = field(default_factory=lambda: TOPIC_CONFIGS)
    subscriptions: dict[str, Json] = field(default_factory=lambda: _SUBSCRIPTION_CONFIGS)
    quotas: dict[str, int] = field(default_factory=dict)
    token: str | None = None
    """None if its requests carry the deployment's token, or none."""

    @property
    def path(self) -> str:
        return f"/v1/users/{self.name}"

    @property
    def rights(self) -> dict[str, list[str]]:
        topics = {right: [self.qualify(">")] for right in ("publish", "read", "manage")}
        return topics | {"subscriptions": [self.qualify("*", "-")]}

    def qualify(self, name: str, separator: str = ".") -> str:
        """Return a name in the user's namespace. Topics use a dot, and other names a hyphen."""
        return f"{self.name}{separator}{name}" if self.name else name


def draw_user(name: str, rng: random.Random) -> User:
    user = User(name, {}, {}, _draw_some(_QUOTAS, rng))
    user.topics[user.qualify("jobs")] = {"partitions": 2} | _draw_some(_TOPIC_SETTINGS, rng)
    policy = {"cleanup_policy": rng.choice(["compact", "compact,delete"])}
    state = TOPIC_CONFIGS["state"] | _draw_some(_TOPIC_SETTINGS, rng) | policy
    user.topics[user.qualify("state")] = state
    for number in range(rng.randint(1, 3)):
        config = draw_subscription(user, rng)
        if number == 0:
            config["topics"] = list(user.topics)
        user.subscriptions[user.qualify(f"s{number}", "-")] = config
    return user


def draw_subscription(user: User, rng: random.Random) -> Json:
    names = list(user.topics)
    config = {
        "topics": rng.choice([names, names[:1], names[1:], [user.qualify("*")]]),
        "order": rng.choice(["key", "key", "none"]),
        "max_attempts": rng.choice([0, 1, 2, 3, 10]),
        "fair": rng.random() < 0.3,
        "lease_s": 120,
    }
    if config["fair"] and config["order"] == "none":
        config["max_in_flight_per_key"] = rng.randint(0, 2)
    return config | _draw_some(_SUBSCRIPTION_OPTIONS, rng)


def _draw_some(choices: dict[str, list[Any]], rng: random.Random) -> Json:
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.5}
