"""Store the settings of consumer groups that use Kafka's consumer protocol (KIP-848)."""

from collections.abc import Mapping
from typing import Final

import xxhash
from msgspec import Struct, json

from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.name_map import NameMap
from sprawl.errors import InvalidRequest
from sprawl.limits import GROUP_CONSUMER_SESSION_S, GROUP_HEARTBEAT_S
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_RECORD_KEY_PREFIX: Final = kind_code("GROUP_CONFIG")


class GroupConfig(Struct, frozen=True, omit_defaults=True):
    """A group's settings. None selects the default."""

    session_timeout_ms: int | None = None
    heartbeat_interval_ms: int | None = None

    @property
    def session_timeout_s(self) -> float:
        """The session timeout in effect."""
        given_ms = self.session_timeout_ms
        return GROUP_CONSUMER_SESSION_S if given_ms is None else given_ms / 1000

    @property
    def heartbeat_interval_s(self) -> float:
        """The heartbeat interval in effect."""
        given_ms = self.heartbeat_interval_ms
        return GROUP_HEARTBEAT_S if given_ms is None else given_ms / 1000

    def validate(self) -> None:
        """Raise InvalidRequest if sessions would expire between heartbeats."""
        if self.session_timeout_s <= self.heartbeat_interval_s:
            raise InvalidRequest(
                f"the session timeout ({self.session_timeout_s:g} s) must be longer than the "
                f"heartbeat interval ({self.heartbeat_interval_s:g} s)",
                code="invalid_member",
            )


DEFAULT_CONFIG: Final = GroupConfig()


class GroupConfigs:
    """The configs in the slots that this node serves. A default config has no record."""

    def __init__(self, writer: GroupWriter) -> None:
        self._write: Final = writer.write
        self.names: Final[NameMap[GroupConfig]] = NameMap()

    def get(self, name: str) -> GroupConfig:
        """Return a group's config."""
        return self.names.get(name, DEFAULT_CONFIG)

    def put(self, name: str, config: GroupConfig) -> None:
        """Replace a group's config. Raises InvalidRequest."""
        config.validate()
        if config == self.get(name):
            return
        key = _RECORD_KEY_PREFIX + xxhash.xxh3_128_digest(name.encode())
        if config == DEFAULT_CONFIG:
            self._write(name, [(key, None)])
            self.unload(name)
        else:
            self._write(name, [(key, json.encode((name, config)))])
            self.names[name] = config

    def load(self, found: Mapping[bytes, bytes]) -> None:
        """Load the configs among a slot's records."""
        for key in (key for key in found if key[:1] == _RECORD_KEY_PREFIX):
            if decoded := decode_or_log("group config", key, found[key], read_group_config):
                name, config = decoded
                self.names[name] = config

    def unload(self, name: str) -> None:
        """Drop a group's config from memory."""
        self.names.discard(name)


def read_group_config(value: bytes) -> tuple[str, GroupConfig]:
    """Decode a config record into the group's name and its config."""
    return json.decode(value, type=prepared(tuple[str, GroupConfig]))
