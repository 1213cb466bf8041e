"""Generate the lists in ``docs`` and the settings of the custom resources.

With ``--check``, only name the outdated files.
"""

import inspect
import json
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any

import click
import http_reference
import msgspec
import yaml
from generated_files import ROOT, replace_between, update
from markup import code, table

from sprawl import errors, limits
from sprawl.background.supervisor import Supervisor
from sprawl.broker.diagnosis import group_rules, topic_rules
from sprawl.broker.diagnosis import rules as subscription_rules
from sprawl.broker.diagnosis import service as diagnosis_service
from sprawl.cli.ctl.app import root
from sprawl.cluster.diagnosis import PROBLEMS
from sprawl.configs.setting import Object, Setting
from sprawl.configs.subscription import SUBSCRIPTION_SETTINGS
from sprawl.configs.topic import TOPIC_SETTINGS
from sprawl.metrics.labeled import (
    backup_family,
    labeled_families,
    mirror_families,
    quota_families,
    task_families,
)
from sprawl.metrics.registry import COUNTERS, GAUGES, STAGES, SystemSample, families
from sprawl.settings.table import TABLE

# The flags of a command-line option, and its help text.
Option = tuple[str, str]


def settings() -> str:
    rows = []
    for row in TABLE.values():
        low = "" if row.low is None else f"≥ {row.low:.16g}"
        # A higher bound only prevents an overflow, and would be printed with an exponent.
        high = "" if row.high is None or row.high >= 1e16 else f"≤ {row.high:.16g}"
        span = f"{row.low:.16g} to {row.high:.16g}" if low and high else low or high
        notes = [row.help, "reloaded on SIGHUP" if row.reloadable else ""]
        notes += ["ignored in a rehearsal"] * (row.rehearsal == "ignored")
        rows.append(
            (
                code(f"-{row.flag}" if row.flag else ""),
                ", ".join(code(name) for name in row.variables),
                code(row.show(row.default)),
                ", ".join(row.choices) or f"{span} {row.unit}".strip(),
                "; ".join(note for note in notes if note),
            ),
        )
    heads = ("Flag", "Variables, first wins", "Default", "Values", "Meaning")
    return (
        "# Settings\n\nSee [Write a settings file](../production.md#write-a-settings-file) for"
        " precedence, and [Configuration](operations.md#configuration) for value formats."
        f" A setting's key in the TOML file is its flag without the dash.\n\n{table(heads, rows)}\n"
    )


def registry() -> str:
    sections = {
        (False, "none"): "Not retryable, nothing stored",
        (False, "unknown"): "Not retryable, outcome unknown",
        (True, "none"): "Retryable, nothing stored",
        (True, "unknown"): "Retryable, outcome unknown",
    }
    rows: dict[str, list[tuple[object, ...]]] = {section: [] for section in sections.values()}
    for row in errors.REGISTRY.values():
        section = sections[row.retryable, row.outcome]
        rows[section].append((code(row.code), row.status or "", row.title))
    parts = [
        "# Errors",
        (
            "Every error response (RFC 9457) has one of these codes. Its `outcome` is `none` if nothing was\n"
            "stored, and `unknown` if it may have been. A code without a status is never sent over HTTP."
        ),
    ]
    for section, listed in rows.items():
        parts += [f"## {section}", table(("Code", "HTTP status", "Title"), listed)]
    return "\n\n".join(parts) + "\n"


# The limits that a user can reach, by section. The others in ``sprawl/limits.py`` are internal.
PUBLIC_LIMITS = {
    "Messages and batches": """
        payload_bytes_max key_bytes_max record_headers_count_max record_headers_bytes_max
        idempotency_key_bytes_max content_type_bytes_max ttl_s_max delay_s_max batch_bytes_max
        batch_records_max batch_items_max inflated_bytes_max inflated_ratio_max""",
    "Requests": """
        body_bytes_max body_inflated_bytes_max inflated_item_bytes_min cold_body_bytes_max
        active_request_bytes_max lines_count_max head_bytes_max
        request_line_bytes_max headers_count_max json_depth_max publish_timeout_s read_limit_max
        read_bytes_max read_wait_s_max read_topics_max read_partitions_max
        kafka_request_bytes_max kafka_request_items_max kafka_create_topics_max
        sqs_message_bytes_max sqs_body_bytes_max""",
    "Connections": """
        connections_max connections_per_address_max first_request_timeout_s head_timeout_s
        body_idle_timeout_s body_progress_bytes_min write_stall_timeout_s write_progress_bytes_min
        heartbeat_s kafka_idle_timeout_s""",
    "Topics": """
        topics_max topic_bytes_max partitions_max topics_page_max retention_lag_s_max
        ttl_history_max dedup_window_s_max dedup_memory_percent dedup_disk_percent
        mirror_records_max""",
    "Subscriptions": """
        subscriptions_max subscription_topics_max subscription_in_flight_max subscription_retries_max
        subscription_fair_keys_max subscription_rate_keys_max
        subscription_delayed_max subscription_cancelled_max subscription_rate_max pull_messages_max
        job_progress_bytes_max job_progress_partition_bytes_max job_progress_node_bytes_max
        result_bytes_max ack_body_bytes_max history_pending_bytes_max
        lease_s_max retry_steps_max attempts_max reason_length_max redrive_ids_max
        push_subscriptions_max push_concurrency_max push_shared_connections_max
        push_in_flight_bytes_max push_response_s_max""",
    "Job batches": """
        job_batch_members_max job_batch_depth_max job_batch_final_bytes_max job_batch_topics_max
        job_batch_id_bytes_max job_batch_kept_s job_batches_bytes_max job_batches_ended_bytes_max""",
    "Schedules and replies": """
        schedules_max schedules_per_credential_max schedule_payload_bytes_max reply_bytes_max
        reply_wait_s_max reply_store_bytes_max""",
    "Transactions": """
        http_transaction_partitions_max http_transaction_timeout_s http_transaction_readable_wait_s
        http_transaction_bytes_in_flight_max http_transaction_keys_max
        http_transaction_receipts_bytes_max http_transaction_receipts_memory_bytes_max
        transaction_partitions_max
        transactional_id_length_max transactional_ids_max transactions_state_bytes_max
        transaction_age_warn_s""",
    "Consumer groups": """
        groups_max group_offsets_max group_members_max group_name_length_max
        group_metadata_bytes_max group_commit_metadata_bytes_max groups_state_bytes_max""",
}


def limit_comments() -> dict[str, str]:
    """Return the comment above each limit, by its name in lower case."""
    patterns = {
        "sprawl/limits.py": r"((?:^# (?!---).*\n)+)^(\w+): Final",
        "native/formats/src/limits.rs": r"((?:^/// .*\n)+)^pub const (\w+)",
    }
    return {
        name.lower(): " ".join(line.partition(" ")[2] for line in comment.splitlines())
        for path, pattern in patterns.items()
        for comment, name in re.findall(pattern, (ROOT / path).read_text("utf-8"), re.MULTILINE)
    }


def bounds() -> str:
    comments = limit_comments()
    parts = [
        "# Limits",
        (
            "Only the numbers of topics and connections can be [configured](settings.md). Their defaults"
            " [shrink on a small node](platforms.md#containers-and-cgroups)."
        ),
        "[Limit usage](monitoring.md#limit-usage) shows how close a node is to those that fill up.",
    ]
    for section, names in PUBLIC_LIMITS.items():
        rows = ((code(n), f"{getattr(limits, n.upper()):,}", comments[n]) for n in names.split())
        parts += [f"## {section}", table(("Name", "Value", "Meaning"), rows)]
    return "\n\n".join(parts) + "\n"


def diagnoses(*modules: ModuleType) -> str:
    """Return the table of the codes that the docstrings of some rules report."""
    source = "".join(map(inspect.getsource, modules)).replace("``", "`")
    rules = re.findall(r"Report (`\w+`) if (.+?)\.(?=\n|\"\"\")", source, re.DOTALL)
    return table(("Code", "Reported if"), ((name, " ".join(text.split())) for name, text in rules))


def problem_codes() -> str:
    cluster = ((code(name), one.severity, one.condition) for name, one in PROBLEMS.items())
    parts = [
        "# Problem codes",
        (
            "[`sprawlctl doctor`](../monitoring.md) and the console report these codes, each with its"
            " details and a remedy. The codes of failed requests are under [Errors](errors.md)."
        ),
        "## Cluster",
        table(("Code", "Severity", "Condition"), cluster),
        "## Subscriptions",
        diagnoses(subscription_rules, diagnosis_service),
        "## Topics",
        diagnoses(topic_rules),
        "## Consumer groups",
        diagnoses(group_rules),
    ]
    return "\n\n".join(parts) + "\n"


def commands(group: click.Group, parent: click.Context) -> Iterator[click.Context]:
    """Yield a context for each visible command that can be run, depth first."""
    for name, command in sorted(group.commands.items()):
        if command.hidden:
            continue
        context = click.Context(command, info_name=name, parent=parent)
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield context
        if isinstance(command, click.Group):
            yield from commands(command, context)


def options(context: click.Context) -> list[Option]:
    records = (parameter.get_help_record(context) for parameter in context.command.params)
    return [
        (code(re.sub(r"(INTEGER|FLOAT) RANGE", r"\1", name)), meaning)
        for name, meaning in filter(None, records)
        if meaning
    ]


def flag(option: Option) -> str:
    return code(re.findall(r"--[\w-]+", option[0])[0])


def flags(listed: Iterable[Option]) -> str:
    return ", ".join(map(flag, listed))


def cli() -> str:
    contexts = list(commands(root, click.Context(root, info_name="sprawlctl")))
    counts = Counter(option for context in contexts for option in options(context))
    common = [option for option, count in counts.items() if count > len(contexts) / 2]

    # A command refers to an earlier one with mostly the same options, and lists only the rest.
    accepted: dict[str, list[Option]] = {}
    own: dict[str, list[Option]] = {}
    references: dict[str, str] = {}
    for context in contexts:
        path = context.command_path
        own[path] = current = [option for option in options(context) if option not in common]
        overlap = {name: len(set(earlier) & set(current)) for name, earlier in accepted.items()}
        if max(overlap.values(), default=0) >= 6:
            base = max(overlap, key=overlap.__getitem__)
            own[path] = [option for option in current if option not in accepted[base]]
            omitted = flags(o for o in accepted[base] if flag(o) not in map(flag, current))
            exception = f", except {omitted}" if omitted else ""
            references[path] = f"Takes the options of `{base}`{exception}."
        accepted[path] = current

    # A flag can have several meanings, of which only the most frequent is shared.
    by_flag: dict[str, Option] = {}
    for option, count in Counter(o for listed in own.values() for o in listed).most_common():
        if count >= 3:
            by_flag.setdefault(flag(option), option)
    shared = sorted(by_flag.values(), key=flag)

    heads = ("Option", "Meaning")
    parts = ["# sprawlctl", "Most commands accept these options:", table(heads, common)]
    parts += ["Each command names the **shared options** that it accepts:", table(heads, shared)]
    for context in contexts:
        path = context.command_path
        usage = " ".join([path, *context.command.collect_usage_pieces(context)])
        parts.append(f"## `{usage.replace(' [OPTIONS]', '')}`")
        parts.append(inspect.cleandoc(context.command.help or "").replace("\b\n", ""))
        if path in references:
            parts.append(references[path])
        if names := flags(option for option in own[path] if option in shared):
            parts.append(f"Shared options: {names}.")
        if rows := [option for option in own[path] if option not in shared]:
            parts.append("\n".join(f"- {name}: {meaning}" for name, meaning in rows))
    return "\n\n".join(parts) + "\n"


def metrics() -> str:
    stats = {
        "counters": dict.fromkeys(COUNTERS, 0),
        "gauges": dict.fromkeys(GAUGES, 0),
        "histograms": dict.fromkeys(STAGES, ()),
    }
    sample = SystemSample(**dict.fromkeys(SystemSample.__struct_fields__, 0))
    exported = (
        *families(stats, sample, {}, 0),
        *quota_families({}),
        *labeled_families({}, {}, {}, {}, {}, {}),
        *mirror_families({}),
        backup_family(0),
        *task_families(Supervisor()),
    )
    suffixes = {"counter": "_total", "info": "_info"}
    rows = sorted(
        (code(metric.name + suffixes.get(metric.kind, "")), metric.kind, metric.help)
        for metric in (family.metric for family in exported)
    )
    return (
        "# Metrics\n\n`GET /metrics` on the health port returns these metrics for one node."
        f"\n\n{table(('Name', 'Type', 'Meaning'), rows)}\n"
    )


# The schema has this durability level, but no node offers it.
UNAVAILABLE_LEVEL = "cloud"


def valid_values(setting: Setting) -> str:
    if setting.base_type not in (int, float):
        choices = (choice for choice in setting.choices if choice != UNAVAILABLE_LEVEL)
        return ", ".join(map(code, choices)) or setting.unit
    low, high = setting.bounds
    span = f"{low:,} to {high:,}" if high < limits.TTL_S_MAX else ""
    return f"{span} {setting.unit}".strip()


def replace_table(page: str, heading: str, text: str) -> str:
    """Return a handwritten page with ``text`` in place of the table of fields under a heading."""
    before = rf"## {heading}\n.*?(?=\| Field)"
    return replace_between(f"docs/reference/{page}", before, r"\n(?!\|)", text)


def settings_table(page: str, heading: str, settings: tuple[Setting, ...]) -> str:
    """Replace the table under a heading. An object with a link is described on that page."""
    linked = {one.name for one in settings if isinstance(one.type, Object) and one.link}
    rows = []
    for one in settings:
        if one.parent in linked or (isinstance(one.type, Object) and not one.link):
            continue
        if "manual" in one.omitted_from:
            continue
        default = "" if one.default is None else msgspec.json.encode(one.default).decode()
        target = posixpath.relpath(one.link, "reference").removeprefix(page) if one.link else ""
        link = f" ([details]({target}))" if target else ""
        kafka = f"; Kafka's {code(one.kafka)}" if one.kafka else ""
        meaning = (
            one.help.removesuffix(f"; {UNAVAILABLE_LEVEL} is not available yet") + kafka + link
        )
        rows.append((code(one.name), code(default.strip('"')), valid_values(one), meaning))
    text = table(("Field", "Default", "Values", "Meaning"), rows)
    return replace_table(page, heading, text)


CRDS = "deploy/helm/sprawl/crds"
# Fields of a cluster that have the format of the same field in a pod.
UNEXPANDED_FIELDS = {"env", "resources"}
# Mistakes that the API server can reject before the operator sends them to a node.
RESOURCE_RULES: dict[str, dict[str, object]] = {
    "topics": {
        "minItems": 1,
        "items": {
            "type": "string",
            "maxLength": limits.TOPIC_BYTES_MAX,
            "pattern": r"^(([-A-Za-z0-9_~]+|\*)\.)*([-A-Za-z0-9_~]+|\*|>)$",
        },
    },
    "from": {"description": "The start position. Changing it does not seek."},
    "push": {"required": ["url"]},
}


def resource_fields(settings: tuple[Setting, ...], parent: str = "") -> Iterator[str]:
    """Yield the lines of YAML for the settings in an object. ``api_config`` reverses the names."""
    for one in settings:
        if one.parent != parent or "resource" in one.omitted_from:
            continue
        words = re.sub(r"_s$", "_seconds", one.field)
        name = re.sub(r"_(.)", lambda match: match[1].upper(), words)
        rules = RESOURCE_RULES.get(one.name, {})
        if isinstance(one.type, Object):
            yield f"{name}:"
            yield from (f"  {k}: {json.dumps(v)}" for k, v in ({"type": "object"} | rules).items())
            yield "  properties:"
            yield from (f"    {line}" for line in resource_fields(settings, one.name))
        else:
            schema = {"type": "string", **msgspec.json.schema(one.type)}
            yield f"{name}: {json.dumps(schema | {'description': f'{one.help}.'} | rules)}"


def custom_resource(plural: str, settings: tuple[Setting, ...]) -> str:
    text = "".join(f"{' ' * 16}{line}\n" for line in resource_fields(settings))
    return replace_between(f"{CRDS}/{plural}.yaml", "# Generated[^\n]*\n", " {12}status:", text)


def cluster_fields(schema: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, ...]]:
    """Yield a row for each field of the cluster resource, and for each object with a description."""
    for name, field in schema["properties"].items():
        inner = field.get("items", field)
        is_expanded = "properties" in inner and name not in UNEXPANDED_FIELDS
        if not is_expanded or "description" in field:
            default = "" if is_expanded else json.dumps(field.get("default", "")).strip('"')
            shown = "required" if name in schema.get("required", ()) else code(default)
            choices = ", ".join(map(code, field.get("enum", ())))
            yield code(prefix + name), shown, choices, field.get("description", "")
        if is_expanded:
            yield from cluster_fields(inner, f"{prefix}{name}.")


def cluster_resource_table() -> str:
    definition = yaml.safe_load((ROOT / CRDS / "sprawlclusters.yaml").read_text("utf-8"))
    spec = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    text = table(("Field", "Default", "Values", "Meaning"), cluster_fields(spec))
    return replace_table("kubernetes.md", "SprawlCluster", text)


PAGES: dict[str, Callable[[], str]] = {
    "docs/reference/settings.md": settings,
    "docs/reference/errors.md": registry,
    "docs/reference/limits.md": bounds,
    "docs/reference/problem-codes.md": problem_codes,
    "docs/reference/endpoints.md": http_reference.endpoints,
    "docs/reference/schemas.md": http_reference.schemas,
    "docs/reference/kubernetes.md": cluster_resource_table,
    "docs/reference/cli.md": cli,
    "docs/reference/metrics.md": metrics,
    "docs/reference/topics.md": lambda: settings_table("topics.md", "Settings", TOPIC_SETTINGS),
    "docs/reference/subscriptions.md": lambda: settings_table(
        "subscriptions.md", "Options", SUBSCRIPTION_SETTINGS
    ),
    f"{CRDS}/sprawltopics.yaml": lambda: custom_resource("sprawltopics", TOPIC_SETTINGS),
    f"{CRDS}/sprawlsubscriptions.yaml": lambda: custom_resource(
        "sprawlsubscriptions", SUBSCRIPTION_SETTINGS
    ),
}

update(PAGES)
