"""Derive the settings of one process of ``sprawl -processes=N``.

Each process is an ordinary node with its own ports and directory. The first keeps the configured
cluster port, node id and directory, so an existing node can be restarted with more processes.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from sprawl.cluster.addresses import format_address
from sprawl.errors import StartError
from sprawl.limits import MEMORY_BYTES_MIN, NODE_ID_BYTES_MAX
from sprawl.settings import Settings
from sprawl.settings.kafka_listeners import kafka_listeners
from sprawl.settings.kinds import invalid_setting
from sprawl.util.decoding import prepared

VARIABLE: Final = "_SPRAWL_PROCESS"
"""Passes a ``GroupMember`` from the supervisor to a process."""

_FOLDER_PREFIX: Final = "process-"
_PORT_MAX: Final = 65_535
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # only compared


class GroupMember(msgspec.Struct, frozen=True):
    """A process's place in its group. ``group`` and ``directory`` belong to the first process."""

    index: int
    group: str
    directory: str
    http_port: int


def group_member(environment: Mapping[str, str]) -> GroupMember | None:
    """Return this process's place, or None if no supervisor started it."""
    text = environment.get(VARIABLE)
    return msgspec.json.decode(text, type=prepared(GroupMember)) if text else None


def process_settings(settings: Settings, member: GroupMember) -> Settings:
    """Return a process's settings, with consecutive ports and an equal part of each budget."""
    index, count = member.index, settings.processes
    settings = replace(
        settings,
        process_group=member.group,
        http_port=member.http_port,
        memory_max_size=settings.memory_max_size // count,
        disk_max_size=-(-settings.disk_max_size // count),
        disk_to_cloud_size=-(-settings.disk_to_cloud_size // count),
        cloud_upload_rate=-(-settings.cloud_upload_rate // count),
    )
    if index == 0:
        return settings
    first = format_address(
        _LOOPBACK.get(settings.bind_addr, settings.bind_addr), settings.bind_port
    )
    named = [listener for listener in kafka_listeners(settings) if listener.name]
    return replace(
        settings,
        node_id=_node_id(member.group, index),
        disk_storage_path=f"{member.directory}/{_FOLDER_PREFIX}{index}",
        seeds=settings.seeds or (first,),
        bind_port=settings.bind_port + index,
        health_port=settings.health_port and settings.health_port + index,
        kafka_port=settings.kafka_port and settings.kafka_port + index,
        kafka_advertise_addr=_with_later_port(settings.kafka_advertise_addr, index),
        kafka_listeners=tuple(
            # A host would open the listener to other hosts.
            f"{one.name}://{format_address('' if one.host_only_reason else one.host, one.port + index)}"
            for one in named
        ),
        kafka_advertised_listeners=tuple(
            f"{one.name}://{_with_later_port(one.advertised, index)}"
            for one in named
            if one.advertised
        ),
    )


def check_group(settings: Settings) -> None:
    """Raise SettingsError if the ports or the memory tier cannot be divided among the processes."""
    count = settings.processes
    if settings.memory_max_size < count * MEMORY_BYTES_MIN:
        why = f"{count} processes need a -memoryMaxSize of at least {count * MEMORY_BYTES_MIN}"
        raise invalid_setting("-processes", why)
    used = {settings.sqs_port: "-sqsPort", settings.http_port: "-httpPort"}
    for flag, first in (
        ("-bindPort", settings.bind_port),
        ("-kafkaPort", settings.kafka_port),
        *(
            (f"-kafkaListeners {one.name}", one.port)
            for one in kafka_listeners(settings)
            if one.name
        ),
        ("-healthPort", settings.is_given("health_port") and settings.health_port),
    ):
        for port in range(first, first + count) if first else ():
            if port > _PORT_MAX or used.setdefault(port, flag) != flag:
                problem = f"is used for {used[port]}" if port in used else "does not exist"
                why = f"{count} processes use {count} ports from {first}, but {port} {problem}"
                raise invalid_setting(flag, why)


def require_all_processes(directory: Path, node_id: str, count: int) -> None:
    """Raise StartError if ``directory`` has the data of a process that would not be started."""
    numbers = (path.name.removeprefix(_FOLDER_PREFIX) for path in directory.glob("process-*"))
    last = max((int(number) for number in numbers if number.isdecimal()), default=0)
    if last >= count:
        raise StartError(
            f"{directory} has the data of {last + 1} processes: start with -processes={last + 1}. "
            f"To use fewer, decommission and remove node {_node_id(node_id, last)}, then delete "
            f"{_FOLDER_PREFIX}{last}",
            code="cannot_join",
        )


def _node_id(group: str, index: int) -> str:
    prefix = f"p{index}-"
    return prefix + group[len(prefix) - NODE_ID_BYTES_MAX :]


def _with_later_port(address: str, distance: int) -> str:
    if ":" not in address.rpartition("]")[2]:
        return address
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + distance}"
