"""Summarize the settings that must be equal on all nodes of a cluster."""

import zlib
from typing import Final

from sprawl.settings.kafka_listeners import kafka_listeners
from sprawl.settings.table import TABLE, Settings

# If one of these differs, the result of a request depends on which node serves it.
_COMPARED_BY_VALUE: Final = (
    "auto_create_topics",
    "default_retention_age_s",
    "default_retention_bytes",
    "kafka_num_partitions",
    "spread_leaders",
    "transaction_max_timeout_s",
)
_COMPARED_BY_CHECKSUM: Final = ("cors_origins", "push_allow")
_COMPARED_BY_PRESENCE: Final = (
    "kafka_port",
    "sqs_port",
    "tls_cert",
    "tls_client_ca",
    "push_secrets_dir",
)


def shared_settings(settings: Settings) -> dict[str, str]:
    """Return a short text by flag name. Defaults are omitted to keep load reports small."""
    found = {name: "set" for name in _COMPARED_BY_PRESENCE if getattr(settings, name)}
    for name in _COMPARED_BY_VALUE:
        if (value := getattr(settings, name)) != TABLE[name].default:
            found[name] = TABLE[name].show(value).removesuffix(".0")
    for name in _COMPARED_BY_CHECKSUM:
        if entries := sorted(set(getattr(settings, name))):
            found[name] = f"a list with checksum {zlib.crc32(ascii(entries).encode()):08x}"
    if (rules := settings.tls_principal_mapping_rules) != "DEFAULT":
        found["tls_principal_mapping_rules"] = f"checksum {zlib.crc32(rules.encode()):08x}"
    if listeners := sorted(
        f"{one.name}:{one.protocol}{' (anonymous)' if one.is_anonymous else ''}"
        for one in kafka_listeners(settings)
        if one.name
    ):
        found["kafka_listeners"] = ",".join(listeners)
    return {TABLE[name].flag: text for name, text in found.items()}
