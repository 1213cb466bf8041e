"""Define every setting of a node, with its flag, variables, default and bounds.

``Settings`` has one typed field per setting, and ``TABLE`` maps each field name to its definition.
All flags and variables of the legacy API are either in ``TABLE`` or in ``IGNORED``.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, Literal

from sprawl import limits
from sprawl.settings.kinds import Kind, Setting, Value, camel

Source = Literal["flag", "environment", "file", "default"]

# With "allow" a node still connects without the protection, and with "prefer" it uses it.
_PEER_MODES: Final = ("allow", "prefer", "require")

_PORT_MAX: Final = 65_535
_AGE_S_MAX: Final = limits.TTL_S_MAX
_BYTES_MAX: Final = 2**62


@dataclass(frozen=True, slots=True)
class Origin:
    """The source of a value. ``where`` is the flag, variable or file key."""

    source: Source
    where: str = ""

    def __str__(self) -> str:
        return f"{self.source} {self.where}" if self.where else self.source


DEFAULT: Final = Origin("default")


def _option(
    default: Value,
    kind: Kind,
    help: str,  # noqa: A002 - matches Setting.help
    *env: str,
    flag: str | None = None,
    **rest: Any,
) -> Any:
    """Declare a ``Settings`` field. ``flag`` defaults to the field name in camel case."""
    row = {"kind": kind, "help": help, "variables": env, "flag": flag, **rest}
    return field(default=default, metadata=row)


def _port(default: int, help: str, *env: str, low: int = 1, **rest: Any) -> Any:  # noqa: A002
    return _option(default, "integer", help, *env, low=low, high=_PORT_MAX, **rest)


def _threshold(default: float, high: float | None, help: str, *env: str) -> Any:  # noqa: A002
    return _option(default, "number", help, *env, flag="", low=0, high=high)


def _percentage(default: float, high: float, help: str, *env: str) -> Any:  # noqa: A002
    return _option(default, "percentage", help, *env, flag="", low=0, high=high)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The validated settings of a node. ``origins`` records the source of each value."""

    # Addresses.
    bind_addr: str = _option(
        "0.0.0.0",
        "address",
        "bind address for cluster traffic; :: with IPv6 seeds",
        "SPRAWL_BIND_ADDR",
        "BIND_ADDR",
        rehearsal="used",
    )
    bind_port: int = _port(7946, "cluster port, UDP and TCP", "SPRAWL_BIND_PORT", rehearsal="used")
    advertise_addr: str = _option(
        "",
        "address",
        "address advertised to other nodes",
        "SPRAWL_ADVERTISE_ADDR",
        rehearsal="ignored",
    )
    http_addr: str = _option(
        "0.0.0.0",
        "address",
        "HTTP bind address; if unset, other hosts need authentication and TLS",
        "SPRAWL_HTTP_ADDR",
        "HTTP_ADDR",
        rehearsal="used",
    )
    http_port: int = _port(
        8080, "HTTP API port; 0 picks a free port", "SPRAWL_HTTP_PORT", low=0, rehearsal="used"
    )
    health_port: int = _port(
        8081,
        "health and metrics port; 0 disables it",
        "SPRAWL_HEALTH_PORT",
        low=0,
        rehearsal="used",
    )
    sqs_port: int = _port(
        0,
        "SQS API port on the HTTP bind address; 0 disables it",
        "SPRAWL_SQS_PORT",
        low=0,
        rehearsal="used",
    )
    sqs_plain_hosts: tuple[str, ...] = _option(
        (),
        "domains",
        "hosts at which SQS clients send their token without TLS, as NAME,*.DOMAIN,... or *",
        "SPRAWL_SQS_PLAIN_HOSTS",
        rehearsal="used",
    )
    kafka_port: int = _port(
        0,
        "Kafka protocol port on the HTTP bind address; 0 disables it",
        "SPRAWL_KAFKA_PORT",
        low=0,
        rehearsal="used",
    )
    kafka_advertise_addr: str = _option(
        "",
        "endpoint",
        "host or host:port advertised to the clients of -kafkaPort",
        "SPRAWL_KAFKA_ADVERTISE_ADDR",
        rehearsal="ignored",
    )
    kafka_listeners: tuple[str, ...] = _option(
        (),
        "list",
        "named Kafka listeners, as NAME://[HOST]:PORT,...",
        "SPRAWL_KAFKA_LISTENERS",
        rehearsal="used",
    )
    kafka_advertised_listeners: tuple[str, ...] = _option(
        (),
        "list",
        "addresses that the named listeners advertise, as NAME://HOST[:PORT],...",
        "SPRAWL_KAFKA_ADVERTISED_LISTENERS",
        rehearsal="ignored",
    )
    kafka_listener_protocols: tuple[str, ...] = _option(
        (),
        "list",
        "security protocols, as NAME:SASL_SSL,... (default: the security of the HTTP port)",
        "SPRAWL_KAFKA_LISTENER_PROTOCOLS",
        rehearsal="used",
    )
    kafka_anonymous_listeners: tuple[str, ...] = _option(
        (),
        "list",
        "listeners that need no credential; their clients have the rights of the user ANONYMOUS",
        "SPRAWL_KAFKA_ANONYMOUS_LISTENERS",
        rehearsal="used",
    )
    kafka_num_partitions: int = _option(
        1,
        "integer",
        "partitions of a topic that a Kafka client creates without a partition count",
        "SPRAWL_KAFKA_NUM_PARTITIONS",
        low=1,
        high=limits.PARTITIONS_MAX,
    )
    transaction_max_timeout_s: float = _option(
        900,
        "duration",
        "longest transaction.timeout.ms that a Kafka producer may request",
        "SPRAWL_TRANSACTION_MAX_TIMEOUT_S",
        flag="transactionMaxTimeout",
        unit="seconds",
        low=1,
        high=86_400,
    )
    seeds: tuple[str, ...] = _option(
        (),
        "seeds",
        "comma-separated host:port list of nodes to join, or none",
        "SPRAWL_CLUSTER_SEEDS",
        "SEEDS",
        rehearsal="ignored",
    )
    bootstrap_expect: int = _option(
        1,
        "integer",
        "nodes that a new cluster waits for (if unset: its seeds, up to 3); 0 only joins",
        "SPRAWL_BOOTSTRAP_EXPECT",
        low=0,
        high=limits.MEMBERS_COUNT_MAX,
    )

    # Placement.
    processes: int = _option(
        1,
        "integer",
        "processes that share the HTTP port, one per core",
        "SPRAWL_PROCESSES",
        low=1,
        high=64,
    )
    # The node id of the first process, if a supervisor started this one.
    process_group: str = ""
    zone: str = _option(
        "", "label", "availability zone; replicas are spread over zones", "SPRAWL_ZONE"
    )
    host_label: str = _option(
        "",
        "label",
        "machine name, if not the host name; replicas are spread over machines",
        "SPRAWL_HOST_LABEL",
    )
    snapshot_rate: int = _option(
        64 << 20,
        "size",
        "bytes per second at which this node copies slots from others; 0 is unlimited",
        "SPRAWL_SNAPSHOT_RATE",
        unit="bytes",
        low=0,
        high=_BYTES_MAX,
    )
    spread_leaders: bool = _option(
        True,
        "boolean",
        "spread and restore leaders, and move busy subscriptions to their partitions' leader",
        "SPRAWL_SPREAD_LEADERS",
    )

    # Identity and directory.
    node_id: str = _option(
        "", "identity", "node id; generated and saved on first start if unset", "SPRAWL_NODE_ID"
    )
    data_dir: str = _option("", "path", "base directory", "SPRAWL_DATA_DIR", rehearsal="used")
    disk_storage_path: str = _option(
        "",
        "path",
        "data directory (default ./data/<bindPort>, or <dataDir>/disk)",
        "SPRAWL_STORAGE_DISK_PATH",
        "SPRAWL_STORAGE_PATH",
        rehearsal="used",
    )
    settings: str = _option(
        "",
        "path",
        "settings file (TOML); repeat the flag to merge several",
        "SPRAWL_SETTINGS_FILE",
        rehearsal="used",
    )

    # Tiers.
    storage_type: str = _option(
        "",
        "choice",
        "memory, disk, or s3 (disk and cloud)",
        "SPRAWL_STORAGE_TYPE",
        choices=("memory", "disk", "s3"),
    )
    memory_max_size: int = _option(
        limits.MEMORY_BYTES_DEFAULT,
        "size",
        "maximum size of the memory tier",
        "SPRAWL_STORAGE_MEMORY_MAX_SIZE",
        unit="bytes",
        low=limits.MEMORY_BYTES_MIN,
        high=limits.MEMORY_BYTES_MAX,
    )
    memory_to_disk_age: float = _option(
        3600,
        "duration",
        "age at which messages are evicted from memory",
        "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE",
        unit="seconds",
        low=0,
        high=_AGE_S_MAX,
    )
    disk_enabled: bool = _option(
        True,
        "boolean",
        "enable the disk tier",
        "SPRAWL_STORAGE_DISK_ENABLED",
        "SPRAWL_DISK_STORAGE",
    )
    assume_durable_disk: bool = _option(
        False,
        "boolean",
        "treat a data directory on tmpfs, NFS or SMB like one on a local disk",
        "SPRAWL_ASSUME_DURABLE_DISK",
    )
    disk_max_size: int = _option(
        0,
        "size",
        "local log size limit; at 95% publishes may get 507; 0 uses the whole file system",
        "SPRAWL_STORAGE_DISK_MAX_SIZE",
        unit="bytes",
        low=0,
        high=_BYTES_MAX,
    )
    disk_to_cloud_size: int = _option(
        1_073_741_824,
        "size",
        "log size above which messages move to the cloud early, or 0 (if unset: any -diskMaxSize)",
        "SPRAWL_STORAGE_DISK_TO_CLOUD_SIZE",
        unit="bytes",
        low=0,
        high=_BYTES_MAX,
    )
    disk_to_cloud_age: float = _option(
        86_400,
        "duration",
        "age at which messages move to the cloud",
        "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE",
        unit="seconds",
        low=0,
        high=_AGE_S_MAX,
    )
    cloud_enabled: bool = _option(
        False, "boolean", "enable the cloud tier", "SPRAWL_STORAGE_CLOUD_ENABLED"
    )
    start_fenced: bool = _option(
        False,
        "boolean",
        "start although a restored cluster has taken over the bucket; calls no webhooks",
        "SPRAWL_START_FENCED",
    )
    s3_endpoint: str = _option(
        "",
        "text",
        "URL of the object store, with https://, http:// or file://",
        "MINIO_ENDPOINT",
        "SPRAWL_S3_ENDPOINT",
        rehearsal="replaced",
    )
    s3_access_key: str = _option(
        "",
        "text",
        "access key (a flag is visible in ps)",
        "MINIO_ACCESS_KEY",
        "SPRAWL_S3_ACCESS_KEY",
        secret=True,
        rehearsal="used",
    )
    s3_secret_key: str = _option(
        "",
        "text",
        "secret key (a flag is visible in ps)",
        "MINIO_SECRET_KEY",
        "SPRAWL_S3_SECRET_KEY",
        secret=True,
        rehearsal="used",
    )
    s3_session_token: str = _option(
        "",
        "text",
        "session token of temporary keys (a flag is visible in ps)",
        "SPRAWL_S3_SESSION_TOKEN",
        secret=True,
        rehearsal="used",
    )
    s3_credentials: str = _option(
        "static",
        "choice",
        "source of S3 credentials: static (keys), web-identity or instance-role",
        "SPRAWL_S3_CREDENTIALS",
        choices=("static", "web-identity", "instance-role"),
    )
    s3_credentials_endpoint: str = _option(
        "",
        "text",
        "URL of STS (web-identity) or of the metadata service (instance-role)",
        "SPRAWL_S3_CREDENTIALS_ENDPOINT",
        rehearsal="used",
    )
    s3_proxy: str = _option(
        "",
        "text",
        "URL of an HTTP proxy for S3 and STS",
        "SPRAWL_S3_PROXY",
        secret=True,
        rehearsal="replaced",
    )
    s3_bucket: str = _option(
        "sprawl-messages",
        "text",
        "bucket, created when missing",
        "SPRAWL_STORAGE_CLOUD_BUCKET",
        "SPRAWL_S3_BUCKET",
        rehearsal="replaced",
    )
    s3_region: str = _option(
        "us-east-1",
        "text",
        "region; if unset, an AWS endpoint determines it",
        "MINIO_REGION",
        "SPRAWL_S3_REGION",
        rehearsal="used",
    )

    cloud_upload_rate: int = _option(
        limits.CLOUD_UPLOAD_BYTES_PER_S,
        "bandwidth",
        "maximum cloud upload volume per second; 0 is unlimited",
        "SPRAWL_STORAGE_CLOUD_UPLOAD_RATE",
        unit="bytes",
        low=0,
        high=_BYTES_MAX,
    )

    # Serving.
    auto_create_topics: bool = _option(
        True, "boolean", "create a topic on its first publish", "SPRAWL_AUTO_CREATE_TOPICS"
    )
    default_retention_age_s: float = _option(
        0,
        "duration",
        "retention time of new topics that are not compacted; 0 is unlimited",
        "SPRAWL_DEFAULT_RETENTION_AGE_S",
        flag="defaultRetentionAge",
        unit="seconds",
        low=0,
        high=limits.TTL_S_MAX,
    )
    default_retention_bytes: int = _option(
        0,
        "size",
        "retention size per partition of new topics that are not compacted; 0 is unlimited",
        "SPRAWL_DEFAULT_RETENTION_BYTES",
        unit="bytes",
        low=0,
        high=2**53 - 1,
    )
    push_allow: tuple[str, ...] = _option(
        (),
        "hosts",
        "comma-separated webhook hosts and networks that may be private or use plain HTTP",
        "SPRAWL_PUSH_ALLOW",
        rehearsal="ignored",
    )
    push_proxy: str = _option(
        "",
        "proxy",
        "URL of an HTTP proxy for webhooks",
        "SPRAWL_PUSH_PROXY",
        secret=True,
        rehearsal="ignored",
    )
    push_secrets_dir: str = _option(
        "",
        "path",
        "directory of webhook signing secrets",
        "SPRAWL_PUSH_SECRETS_DIR",
        rehearsal="ignored",
    )
    topics_max: int = _option(
        limits.TOPICS_MAX,
        "integer",
        "maximum topics; the default is lower with less than 8 GiB of memory",
        "SPRAWL_TOPICS_MAX",
        low=1,
        high=limits.TOPICS_MAX,
    )
    connections_max: int = _option(
        limits.CONNECTIONS_MAX,
        "integer",
        "maximum client connections",
        "SPRAWL_CONNECTIONS_MAX",
        low=1,
        high=1_000_000,
    )
    connections_per_address_max: int = _option(
        limits.CONNECTIONS_PER_ADDRESS_MAX,
        "integer",
        "maximum client connections per IP address",
        "SPRAWL_CONNECTIONS_PER_ADDRESS_MAX",
        low=1,
        high=1_000_000,
    )
    publish_rate_per_address: int = _option(
        0,
        "integer",
        "messages/s per IP address before this node returns 429; 0 is unlimited",
        "SPRAWL_PUBLISH_RATE_PER_ADDRESS",
        low=0,
        high=limits.PUBLISH_RATE_MAX,
    )
    publish_rate_per_topic: int = _option(
        0,
        "integer",
        "messages/s per topic before this node returns 429; 0 is unlimited",
        "SPRAWL_PUBLISH_RATE_PER_TOPIC",
        low=0,
        high=limits.PUBLISH_RATE_MAX,
    )
    drain_timeout_s: float = _option(
        limits.DRAIN_TIMEOUT_S_DEFAULT,
        "duration",
        "time to wait for in-flight requests on shutdown",
        "SPRAWL_DRAIN_TIMEOUT_S",
        flag="drainTimeout",
        unit="seconds",
        low=0,
        high=limits.DRAIN_TIMEOUT_S_MAX,
        reloadable=True,
    )

    # Authentication.
    auth_file: str = _option(
        "",
        "path",
        "file of tokens and access rules; turns authentication on",
        "SPRAWL_AUTH_FILE",
        rehearsal="used",
    )
    disable_authentication: bool = _option(
        False,
        "boolean",
        "start without -authFile although the data directory was secured",
        "SPRAWL_DISABLE_AUTHENTICATION",
    )
    user_cache_ttl_s: float = _option(
        60.0,
        "duration",
        "time for which a node accepts the cluster's users without reaching the coordinator",
        "SPRAWL_USER_CACHE_TTL_S",
        flag="userCacheTtl",
        unit="seconds",
        low=5,
        high=86_400,
    )
    jwt_issuer: str = _option(
        "", "text", "accept JWTs with this iss claim", "SPRAWL_JWT_ISSUER", rehearsal="used"
    )
    jwt_audience: str = _option(
        "", "text", "aud claim that JWTs must have", "SPRAWL_JWT_AUDIENCE", rehearsal="used"
    )
    jwt_jwks: str = _option(
        "",
        "path",
        "URL or file of the issuer's keys (default: OpenID Connect discovery)",
        "SPRAWL_JWT_JWKS",
        rehearsal="used",
    )

    # TLS and browsers.
    tls_cert: str = _option(
        "",
        "path",
        "certificate chain (PEM); enables HTTPS and is reloaded when it changes",
        "SPRAWL_TLS_CERT",
        rehearsal="used",
    )
    tls_key: str = _option(
        "", "path", "private key (PEM) of the certificate", "SPRAWL_TLS_KEY", rehearsal="used"
    )
    tls_client_ca: str = _option(
        "",
        "path",
        "CA certificates (PEM) that verify client certificates",
        "SPRAWL_TLS_CLIENT_CA",
        flag="tlsClientCA",
        rehearsal="used",
    )
    tls_principal_mapping_rules: str = _option(
        "DEFAULT",
        "text",
        "Kafka's ssl.principal.mapping.rules, which map a certificate's subject to a user",
        "SPRAWL_TLS_PRINCIPAL_MAPPING_RULES",
        rehearsal="used",
    )
    trusted_proxies: tuple[str, ...] = _option(
        (),
        "networks",
        "comma-separated addresses and networks of proxies whose X-Forwarded-For is used",
        "SPRAWL_TRUSTED_PROXIES",
        rehearsal="used",
    )
    tcp_proxies: tuple[str, ...] = _option(
        (),
        "networks",
        "comma-separated addresses and networks of TCP proxies, whose clients never count as local",
        "SPRAWL_TCP_PROXIES",
        rehearsal="used",
    )
    trust_gateway: bool = _option(
        False,
        "boolean",
        "treat the default gateway, which is a container's host, as the node's own host",
        "SPRAWL_TRUST_GATEWAY",
    )
    http_hosts: tuple[str, ...] = _option(
        (),
        "domains",
        "public host names of a node without authentication, as NAME,*.DOMAIN,... or *",
        "SPRAWL_HTTP_HOSTS",
        rehearsal="used",
    )
    cors_origins: tuple[str, ...] = _option(
        (),
        "origins",
        "comma-separated origins whose web pages may use the API, or *",
        "SPRAWL_CORS_ORIGINS",
        rehearsal="used",
    )

    # Logs.
    audit_file: str = _option(
        "",
        "path",
        "also append audit records to this file, as JSON lines",
        "SPRAWL_AUDIT_FILE",
        rehearsal="ignored",
    )
    log_level: str = _option(
        "info",
        "choice",
        "minimum log level",
        "SPRAWL_LOG_LEVEL",
        choices=("debug", "info", "warning", "error"),
        reloadable=True,
    )
    log_format: str = _option(
        "text",
        "choice",
        "log format; json writes one object per line",
        "SPRAWL_LOG_FORMAT",
        choices=("text", "json"),
        reloadable=True,
    )
    log_payloads: bool = _option(
        False,
        "boolean",
        "log the escaped payloads of delivered messages",
        "SPRAWL_LOG_PAYLOADS",
        reloadable=True,
    )

    # Cluster.
    insecure: bool = _option(
        False,
        "boolean",
        "allow peers on other hosts without a cluster secret",
        "SPRAWL_INSECURE",
    )
    cluster_secret: str = _option(
        "",
        "lines",
        "secret shared by all nodes; one per line during rotation",
        "SPRAWL_CLUSTER_SECRET",
        flag="",
        secret=True,
    )
    cluster_secret_file: str = _option(
        "",
        "path",
        "file containing the cluster secret; reloaded when it changes",
        "SPRAWL_CLUSTER_SECRET_FILE",
        rehearsal="used",
    )
    cluster_secret_mode: str = _option(
        "require",
        "choice",
        "allow or prefer also accept peers without the secret, while you introduce it",
        "SPRAWL_CLUSTER_SECRET_MODE",
        choices=_PEER_MODES,
    )
    cluster_tls_dir: str = _option(
        "",
        "path",
        "directory with tls.crt, tls.key and ca.crt for mutual TLS between nodes",
        "SPRAWL_CLUSTER_TLS_DIR",
        rehearsal="used",
    )
    cluster_tls_mode: str = _option(
        "require",
        "choice",
        "allow or prefer also accept peers without TLS, while you introduce it",
        "SPRAWL_CLUSTER_TLS_MODE",
        choices=_PEER_MODES,
    )

    # Predictor.
    enable_ai: bool = _option(True, "boolean", "enable the load predictor", "SPRAWL_ENABLE_AI")
    ai_debug: bool = _option(False, "boolean", "verbose predictor log", "AI_DEBUG")
    ai_config_file: str = _option(
        "",
        "path",
        "thresholds file (JSON)",
        "SPRAWL_AI_CONFIG_FILE",
        "SPRAWL_CONFIG_FILE",
        rehearsal="used",
    )
    config_reload_interval: float = _option(
        300,
        "duration",
        "how often to check the thresholds file for changes",
        "SPRAWL_CONFIG_RELOAD_INTERVAL",
        unit="seconds",
        low=1,
        high=86_400,
    )
    cpu_scale_up_threshold: float = _percentage(
        80, 100, "CPU saturation percent above which to scale up", "SPRAWL_CPU_SCALE_UP_THRESHOLD"
    )
    cpu_scale_down_threshold: float = _percentage(
        20,
        100,
        "CPU saturation percent below which to scale down",
        "SPRAWL_CPU_SCALE_DOWN_THRESHOLD",
    )
    mem_scale_up_threshold: float = _percentage(
        85, 100, "memory percent above which to scale up", "SPRAWL_MEM_SCALE_UP_THRESHOLD"
    )
    mem_scale_down_threshold: float = _percentage(
        30, 100, "memory percent below which to scale down", "SPRAWL_MEM_SCALE_DOWN_THRESHOLD"
    )
    msg_rate_scale_up_threshold: float = _threshold(
        5000,
        None,
        "messages/s above which to scale up; used only if set",
        "SPRAWL_MSG_RATE_SCALE_UP_THRESHOLD",
    )
    msg_rate_scale_down_threshold: float = _threshold(
        500,
        None,
        "messages/s below which to scale down; used only if set",
        "SPRAWL_MSG_RATE_SCALE_DOWN_THRESHOLD",
    )
    min_confidence_threshold: float = _threshold(
        0.7, 1, "minimum confidence for scaling advice", "SPRAWL_MIN_CONFIDENCE_THRESHOLD"
    )
    enable_dynamic_adjustment: bool = _option(
        True,
        "boolean",
        "adjust thresholds automatically",
        "SPRAWL_ENABLE_DYNAMIC_ADJUSTMENT",
        flag="",
    )
    adjustment_factor: float = _threshold(
        0.5, 1, "size of an automatic adjustment", "SPRAWL_ADJUSTMENT_FACTOR"
    )
    learning_rate: float = _threshold(0.1, 1, "how fast thresholds adjust", "SPRAWL_LEARNING_RATE")
    hysteresis_percent: float = _percentage(
        10, 50, "hysteresis around thresholds, in percent", "SPRAWL_HYSTERESIS_PERCENT"
    )
    bad_threshold_detection_enabled: bool = _option(
        True,
        "boolean",
        "detect flapping thresholds",
        "SPRAWL_BAD_THRESHOLD_DETECTION_ENABLED",
        "SPRAWL_BAD_THRESHOLD_DETECTION",
        flag="",
    )
    bad_threshold_adjustment_factor: float = _threshold(
        0.3,
        1,
        "size of the adjustment to a flapping threshold",
        "SPRAWL_BAD_THRESHOLD_ADJUSTMENT_FACTOR",
    )

    origins: Mapping[str, Origin] = field(
        default_factory=lambda: MappingProxyType({}), repr=False, compare=False
    )

    def origin(self, name: str) -> Origin:
        """Return the source of the setting ``name``."""
        return self.origins.get(name, DEFAULT)

    def is_given(self, name: str) -> bool:
        """Return True if the setting ``name`` was set explicitly."""
        return self.origin(name).source != "default"

    @property
    def is_dual_stack(self) -> bool:
        """Whether the clients' ports serve IPv4 and IPv6, which is the default on an IPv6 node."""
        return ":" in self.bind_addr and not self.is_given("http_addr")

    @property
    def client_addr(self) -> str:
        """The address on which the clients' ports listen."""
        return "::" if self.is_dual_stack else self.http_addr

    @property
    def directory(self) -> str:
        """The path from which the data directory is resolved."""
        if self.disk_storage_path:
            return self.disk_storage_path
        if self.data_dir:
            return f"{self.data_dir.rstrip('/') or '/'}/disk".replace("//", "/")
        return f"./data/{self.bind_port}"

    @property
    def has_disk(self) -> bool:
        """Whether the disk tier is on."""
        return self.disk_enabled and self.storage_type != "memory"

    @property
    def has_cloud(self) -> bool:
        """Whether the cloud tier is on; it needs the disk tier."""
        return self.cloud_enabled or self.storage_type == "s3"

    @property
    def disk_to_cloud_bytes(self) -> int:
        """The effective ``disk_to_cloud_size``, which never exceeds the disk limit."""
        if self.is_given("disk_max_size") and not self.is_given("disk_to_cloud_size"):
            return self.disk_max_size
        return min(filter(None, (self.disk_to_cloud_size, self.disk_max_size)), default=0)

    @property
    def upload_threshold_bytes(self) -> int:
        """The backlog above which the cloud tier uploads early. A size of 0 sets no threshold."""
        return self.disk_to_cloud_bytes or _BYTES_MAX

    @property
    def storage_type_asked(self) -> str:
        """The requested storage type, which may differ from the tiers that are enabled."""
        if self.storage_type == "memory":
            return "memory"
        if self.cloud_enabled or self.storage_type == "s3":
            return "s3"
        if self.storage_type == "disk" or (self.disk_enabled and self.is_given("disk_enabled")):
            return "disk"
        return "memory"


def _row(item: dataclasses.Field[Any]) -> Setting:
    row = dict(item.metadata)
    if row["flag"] is None:
        row["flag"] = camel(item.name)
    default: Any = item.default
    return Setting(name=item.name, default=default, **row)


TABLE: Final[Mapping[str, Setting]] = MappingProxyType(
    {item.name: _row(item) for item in dataclasses.fields(Settings) if item.metadata}
)
"""All settings by name, in help order."""

FOREIGN: Final = frozenset(
    {
        "SPRAWL_URL",
        "SPRAWL_CONTEXT",
        "SPRAWL_TOKEN",
        "SPRAWL_TOKEN_FILE",
        "SPRAWL_CA_FILE",
        "SPRAWL_CERT_FILE",
        "SPRAWL_KEY_FILE",
        "SPRAWL_PROXY",
        "SPRAWL_OUTBOX_DATABASE",
        "SPRAWL_REQUIRE",
        "SPRAWL_ANNOTATE",
        "SPRAWL_BUILD_PROFILE",
        "SPRAWL_NATIVE_PREBUILT",
    }
)
"""Variables that other programs of this project read."""
