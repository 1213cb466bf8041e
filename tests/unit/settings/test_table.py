"""The settings table is complete and consistent, as is the output derived from it."""

import re

import pytest

from sprawl.cluster.rehearsal import OBJECTS_NAME, REHEARSAL_NAME
from sprawl.node.data.restored import restrict_settings
from sprawl.settings import TABLE, Settings, load, parse_flags
from sprawl.settings.show import changes, config_lines, effective_lines, full_help_lines, help_lines

LEGACY_FLAGS = """
bindAddr bindPort advertiseAddr httpAddr httpPort seeds storageType
diskStoragePath memoryMaxSize memoryToDiskAge diskToCloudAge s3Endpoint s3AccessKey s3SecretKey
s3Bucket settings insecure
"""

LEGACY_VARIABLES = """
SPRAWL_BIND_ADDR BIND_ADDR SPRAWL_BIND_PORT SPRAWL_ADVERTISE_ADDR
SPRAWL_HTTP_ADDR HTTP_ADDR SPRAWL_HTTP_PORT SPRAWL_HEALTH_PORT SPRAWL_CLUSTER_SEEDS SEEDS
SPRAWL_STORAGE_TYPE SPRAWL_STORAGE_DISK_ENABLED SPRAWL_DISK_STORAGE SPRAWL_STORAGE_DISK_PATH
SPRAWL_STORAGE_PATH SPRAWL_DATA_DIR SPRAWL_NODE_ID SPRAWL_STORAGE_MEMORY_MAX_SIZE
SPRAWL_STORAGE_MEMORY_TO_DISK_AGE SPRAWL_STORAGE_DISK_TO_CLOUD_AGE SPRAWL_STORAGE_DISK_MAX_SIZE
SPRAWL_STORAGE_CLOUD_ENABLED MINIO_ENDPOINT SPRAWL_S3_ENDPOINT MINIO_ACCESS_KEY MINIO_SECRET_KEY
SPRAWL_S3_ACCESS_KEY SPRAWL_S3_SECRET_KEY SPRAWL_STORAGE_CLOUD_BUCKET SPRAWL_S3_BUCKET MINIO_REGION
SPRAWL_S3_REGION SPRAWL_AI_CONFIG_FILE SPRAWL_CONFIG_FILE SPRAWL_CONFIG_RELOAD_INTERVAL
SPRAWL_SETTINGS_FILE SPRAWL_ENABLE_AI SPRAWL_INSECURE
SPRAWL_CLUSTER_SECRET SPRAWL_CLUSTER_SECRET_FILE AI_DEBUG
SPRAWL_LOG_PAYLOADS SPRAWL_CPU_SCALE_UP_THRESHOLD SPRAWL_CPU_SCALE_DOWN_THRESHOLD
SPRAWL_MEM_SCALE_UP_THRESHOLD SPRAWL_MEM_SCALE_DOWN_THRESHOLD SPRAWL_MSG_RATE_SCALE_UP_THRESHOLD
SPRAWL_MSG_RATE_SCALE_DOWN_THRESHOLD SPRAWL_MIN_CONFIDENCE_THRESHOLD
SPRAWL_ENABLE_DYNAMIC_ADJUSTMENT SPRAWL_ADJUSTMENT_FACTOR SPRAWL_LEARNING_RATE
SPRAWL_HYSTERESIS_PERCENT SPRAWL_BAD_THRESHOLD_DETECTION_ENABLED SPRAWL_BAD_THRESHOLD_DETECTION
SPRAWL_BAD_THRESHOLD_ADJUSTMENT_FACTOR
"""


def settings(*argv: str, **environment: str) -> Settings:
    return load(parse_flags(argv), environment).settings


@pytest.mark.parametrize("flag", LEGACY_FLAGS.split())
def test_every_public_flag_exists(flag: str) -> None:
    assert flag in {row.flag for row in TABLE.values()}


@pytest.mark.parametrize("variable", LEGACY_VARIABLES.split())
def test_every_public_variable_exists(variable: str) -> None:
    known = {name for row in TABLE.values() for name in row.variables}
    assert variable in known


def test_flag_spellings_and_variables_are_unique() -> None:
    spellings = [s for row in TABLE.values() for s in row.spellings]
    variables = [v for row in TABLE.values() for v in row.variables]
    assert len(spellings) == len(set(spellings))
    assert len(variables) == len(set(variables))


def test_every_address_and_path_declares_what_a_rehearsal_does_with_it() -> None:
    # Any other kind, including a new one, can name a host or a file of production.
    scalars = {"integer", "size", "bandwidth", "number", "percentage", "boolean", "duration"}
    scalars |= {"choice", "identity", "label", "lines"}
    rows = [row for row in TABLE.values() if row.kind not in scalars or row.name.endswith("_port")]
    assert [row.name for row in rows if not row.rehearsal] == []


def test_a_rehearsal_treats_each_setting_as_declared(tmp_path) -> None:
    given = {row.name: "production" for row in TABLE.values() if row.rehearsal}
    production = Settings(**given | {"disk_storage_path": str(tmp_path)})
    assert restrict_settings(production) == production
    (tmp_path / REHEARSAL_NAME).touch()
    (tmp_path / OBJECTS_NAME).mkdir()
    restricted = restrict_settings(production)
    for name in given:
        row, value = TABLE[name], getattr(restricted, name)
        assert (value == getattr(production, name)) == (row.rehearsal == "used"), name
        assert row.rehearsal != "ignored" or value == row.default, name


def test_every_default_round_trips_through_text() -> None:
    for row in TABLE.values():
        if row.default not in ("", ()):
            text = row.show(row.default).strip('"')
            assert row.parse(text, row.key) == row.default


def test_directory_is_derived_from_cluster_port_base_or_path() -> None:
    assert settings("-bindPort=7950").directory == "./data/7950"
    assert settings(SPRAWL_DATA_DIR="/data/").directory == "/data/disk"
    assert settings("-diskStoragePath=/x", SPRAWL_DATA_DIR="/data").directory == "/x"


@pytest.mark.parametrize(
    ("environment", "asked"),
    [
        ({}, "memory"),
        ({"SPRAWL_STORAGE_DISK_ENABLED": "true"}, "disk"),
        ({"SPRAWL_STORAGE_DISK_ENABLED": "false"}, "memory"),
        ({"SPRAWL_STORAGE_TYPE": "disk"}, "disk"),
        ({"SPRAWL_STORAGE_TYPE": "memory", "SPRAWL_STORAGE_DISK_ENABLED": "true"}, "memory"),
        ({"SPRAWL_STORAGE_CLOUD_ENABLED": "true"}, "s3"),
        ({"SPRAWL_STORAGE_TYPE": "s3"}, "s3"),
    ],
)
def test_storage_type_follows_settings(environment: dict[str, str], asked: str) -> None:
    assert settings(**environment).storage_type_asked == asked


def test_print_config_shows_everything_and_masks_secrets() -> None:
    lines = config_lines(settings("-s3SecretKey=hunter2", SPRAWL_CLUSTER_SECRET="hunter3"))
    assert len(lines) == len(TABLE)
    text = "\n".join(lines)
    assert "hunter" not in text
    assert '# s3SecretKey = "***"  # flag -s3SecretKey' in lines
    assert "bindPort = 7946  # default" in lines


def test_print_config_output_round_trips() -> None:
    asked = settings("-bindPort=7950", "-seeds=a:1,b:2", "-drainTimeout=1500ms", '-dataDir=a"b')
    text = "\n".join(config_lines(asked)).encode()
    again = load(parse_flags(["-settings=f"]), {}, lambda _: text).settings
    assert changes(asked, again) == [(TABLE["settings"], '""', '"f"')]


def test_effective_settings_list_non_defaults_with_source() -> None:
    lines = effective_lines(settings("-bindPort=7946", "-httpPort=8087", MINIO_SECRET_KEY="x"))
    assert lines == [
        "httpPort=8087 (flag -httpPort)",
        's3SecretKey="***" (environment MINIO_SECRET_KEY)',
    ]


def test_help_lists_every_flag_and_variable() -> None:
    text = "\n".join(full_help_lines())
    for row in TABLE.values():
        for word in (*([f"-{row.flag}"] if row.flag else []), *row.variables):
            assert re.search(rf"(?<!\S){re.escape(word)}(?![A-Za-z0-9_])", text), word
    assert max(map(len, full_help_lines())) <= 120


def test_the_short_help_fits_a_screen_and_its_examples_parse() -> None:
    lines = help_lines()
    assert (len(lines) <= 30, max(map(len, lines)) <= 80) == (True, True)
    examples = [line.split("  ")[1].split()[1:] for line in lines if line.startswith("  sprawl")]
    assert [settings(*flags).http_port for flags in examples] == [8080, 8080, 8082]
