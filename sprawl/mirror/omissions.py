"""Find what a source has that a mirror does not copy."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from sprawl.errors import NotAvailable, SprawlError
from sprawl.mirror.acls import list_acls
from sprawl.mirror.admin_client import apis
from sprawl.mirror.admin_client.apis import Api
from sprawl.mirror.kafka_cluster import KafkaCluster

_NAMES_SHOWN_MAX: Final = 5
_BROKER_RESOURCE, _GROUP_RESOURCE = 4, 32
_MAPPING_RULES: Final = "ssl.principal.mapping.rules"


class Omission(NamedTuple):
    """A row of the plan. ``action`` is "omit", or "unknown" if the source does not list the items."""

    name: str
    kind: str
    action: str
    note: str


# A Sprawl source does not list these over the Kafka protocol.
_SPRAWL_OMISSIONS: Final = (
    Omission(
        "subscriptions",
        "other",
        "omit",
        "with their acknowledgements; a standby reruns finished jobs",
    ),
    Omission("schedules", "other", "omit", "create them in the target after the promotion"),
    Omission("tokens", "other", "omit", "create them in the target"),
    Omission("message metadata", "other", "omit", "content types and idempotency keys"),
)


async def list_omissions(
    source: KafkaCluster, *, is_sprawl: bool, has_acls: bool
) -> list[Omission]:
    """Return a row for each kind of item that the source has, or may have."""
    kinds: dict[str, tuple[Callable[[KafkaCluster], Awaitable[list[str]]], str]] = {
        "ACLs": (_list_acl_principals, "add --acls"),
        "SCRAM users": (_list_users, "create them in the target"),
        "quotas": (_list_quotas, "set them in the target"),
        "group configs": (_list_configured_groups, "set them in the target"),
        "transactional ids": (_list_transactional_ids, "their producers must restart"),
    }
    if has_acls:
        del kinds["ACLs"]
    omissions = []
    for name, (list_items, remedy) in kinds.items():
        try:
            items = sorted(set(await list_items(source)))
        except NotAvailable:
            continue
        except SprawlError as error:
            omissions.append(
                Omission(name, "other", "unknown", f"not copied, and not listed: {error.detail}")
            )
            continue
        if items:
            rest = f" and {len(items) - _NAMES_SHOWN_MAX:,} more" * (len(items) > _NAMES_SHOWN_MAX)
            note = f"{', '.join(items[:_NAMES_SHOWN_MAX])}{rest}; {remedy}"
            omissions.append(Omission(name, "other", "omit", note))
    return omissions + list(_SPRAWL_OMISSIONS if is_sprawl else ())


async def check_certificate_names(source: KafkaCluster) -> str:
    """Say what the target needs in order to give client certificates the source's principals."""
    note = "a certificate subject, which needs -tlsClientCA in the target"
    broker_id, address = min(source.client.brokers.items())
    resources = [{"resource_type": _BROKER_RESOURCE, "resource_name": str(broker_id)}]
    try:
        response = await source.client.ask(address, apis.DESCRIBE_CONFIGS, {"resources": resources})
        configs = [config for one in response.results for config in apis.checked(one).configs]
    except SprawlError:
        return f"{note}; set -tlsPrincipalMappingRules to the source's {_MAPPING_RULES}"
    rules = {one.value for one in configs if one.name.endswith(_MAPPING_RULES)} - {None, "DEFAULT"}
    return "".join((note, *(f"; set -tlsPrincipalMappingRules to {one}" for one in sorted(rules))))


async def _ask(source: KafkaCluster, api: Api, **fields: object) -> Any:
    return apis.checked(await source.client.ask_any(api, fields))


async def _list_acl_principals(source: KafkaCluster) -> list[str]:
    return [one.principal for one in await list_acls(source)]


async def _list_users(source: KafkaCluster) -> list[str]:
    return [one.user for one in (await _ask(source, apis.DESCRIBE_SCRAM_CREDENTIALS)).results]


async def _list_quotas(source: KafkaCluster) -> list[str]:
    return [
        " ".join(f"{part.entity_type}={part.entity_name or 'default'}" for part in one.entity)
        for one in (await _ask(source, apis.DESCRIBE_CLIENT_QUOTAS)).entries or ()
    ]


async def _list_configured_groups(source: KafkaCluster) -> list[str]:
    response = await _ask(source, apis.LIST_CONFIG_RESOURCES, resource_types=[_GROUP_RESOURCE])
    return [one.resource_name for one in response.config_resources]


async def _list_transactional_ids(source: KafkaCluster) -> list[str]:
    return [
        one.transactional_id
        for address in list(source.client.brokers.values())
        for one in apis.checked(
            await source.client.ask(address, apis.LIST_TRANSACTIONS, {})
        ).transaction_states
    ]
