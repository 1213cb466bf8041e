"""Settings as people type them, and as editors and env files save them."""

import base64
import os
import subprocess
import sys

import pytest

from sprawl.delivery.push.secret import read_secrets
from sprawl.errors import InvalidRequest, SettingsError, StartError
from sprawl.node.network.peer_settings import accepted_secrets, cluster_secrets
from sprawl.predictor.scaling import Scaling
from sprawl.settings import TABLE, load, parse_flags

SAMPLES = {
    "text": ("Abc", "Abc"),
    "lines": ("Old\r\nNew", "Old\nNew"),
    "path": ("/srv/My Data", "/srv/My Data"),
    "address": ("[::1]", "::1"),
    "endpoint": ("localhost:9092", "localhost:9092"),
    "integer": ("1e+03", 1000),
    "size": ("100MB", 100_000_000),
    "bandwidth": ("2 MiB/s", 2 << 20),
    "boolean": ("Off", False),
    "duration": ("1 min", 60),
    "seeds": ("a:1, b,\nc:3,", ("a:1", "b:7946", "c:3")),
    "list": ("A://:1, B://b:2", ("A://:1", "B://b:2")),
    "domains": ("a.example.com, *.b", ("a.example.com", "*.b")),
    "origins": ("HTTPS://A:443/, http://b:81", ("https://a", "http://b:81")),
    "proxy": ("http://a:3128", "http://a:3128"),
    "networks": ("::1, 10.0.0.0/8", ("::1", "10.0.0.0/8")),
    "hosts": ('"a","10.0.0.0/8"', ("a", "10.0.0.0/8")),
    "identity": ("Node-1", "Node-1"),
    "label": ("eu-West-1a", "eu-West-1a"),
}
each_setting = pytest.mark.parametrize("row", TABLE.values(), ids=TABLE)


def read(*argv, file="", **environment):
    return load(parse_flags(argv), environment, lambda _: file.encode()).settings


def sample(row):
    if row.kind == "choice":
        return row.choices[-1].upper(), row.choices[-1]
    if row.kind in ("number", "percentage"):
        value = row.default + 0.125
        return f"{value}%" if row.kind == "percentage" else str(value), value
    if row.kind == "integer" and row.high is not None and row.high < SAMPLES["integer"][1]:
        return f"{row.high:e}", row.high
    return SAMPLES[row.kind]


@each_setting
def test_every_source_gives_the_same_value(row):
    text, value = sample(row)
    forms = ["{}", "{}\r", "{}\n", "\ufeff{}\r\n"] + ([] if row.secret else [" {}\t", "'{}' \r"])
    found = [read(**{name: form.format(text)}) for name in row.variables for form in forms]
    found.append(read(**{f"\ufeff{row.variables[0]}": text}))
    if row.flag:
        found += [read(f"-{row.flag}={text}"), read(f"-{row.flag}", f"{text}\r")]
    if row.name != "settings":
        found.append(read("-settings=f", file=f"{row.key} = '''{text}'''"))
    assert {getattr(settings, row.name) for settings in found} == {value}


@each_setting
def test_an_empty_value_in_a_crlf_env_file_is_unset(row):
    assert not read(**{row.variables[0]: "\r"}).is_given(row.name)


@pytest.mark.parametrize(
    ("name", "texts", "value"),
    [
        ("disk_max_size", "1GiB|1Gi|1 gib|1024MiB|0x40000000|1.073741824e+09", 1 << 30),
        ("disk_max_size", "1.5GB|1500M|1500mb|1_500_000_000|1500000000 bytes", 1_500_000_000),
        ("disk_to_cloud_age", "7d|7D|1w|7 days|6d 24h|167H60M|604800|604800.0", 604_800),
        ("drain_timeout_s", "0.5|.5s|500ms|500 MS", 0.5),
        ("log_level", 'WARN|Warning|"warn"', "warning"),
        ("insecure", "yes|Y|ON|tRue", True),
    ],
)
def test_equivalent_spellings(name, texts, value):
    for text in texts.split("|"):
        assert getattr(read(f"-{TABLE[name].flag}={text}"), name) == value, text


@pytest.mark.parametrize(
    ("flag", "reason"),
    [
        ("-diskMaxSize=1,5GB", "not a size"),
        ("-diskMaxSize=1.500", "not a size"),
        ("-diskMaxSize=-1GB", "not a size"),
        ("-diskMaxSize=1e999999999", "not a size"),
        ("-diskMaxSize=0.5B", "less than one byte"),
        ("-diskMaxSize=9999PiB", "exceeds the maximum"),
        ("-cloudUploadRate=100Mbps", "not a size"),
        ("-diskToCloudAge=1M", "ambiguous"),
        ("-diskToCloudAge=1h30", "not a duration"),
        ("-diskToCloudAge=-7d", "below the minimum"),
        ("-connectionsMax=1.000", "not a whole number"),
        ("-bindPort=8KB", "not a whole number"),
    ],
)
def test_ambiguous_and_invalid_values_are_rejected(flag, reason):
    with pytest.raises(SettingsError, match=f"{flag.partition('=')[0]}: .*{reason}"):
        read(flag)


def test_toml_numbers():
    settings = read("-settings=f", file="diskMaxSize = 1e9\ninsecure = 1\ndrainTimeout = 1e-5")
    assert (settings.disk_max_size, settings.insecure, settings.drain_timeout_s) == (
        1e9,
        True,
        1e-5,
    )


def test_a_path_is_expanded_unless_it_exists_as_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/alice")
    assert read("-dataDir=~/data").data_dir == "/home/alice/data"
    (tmp_path / "~/data").mkdir(parents=True)
    assert read("-dataDir=~/data").data_dir == "~/data"


def test_quoted_secrets_and_comments_are_kept_with_a_warning():
    environment = {"MINIO_SECRET_KEY": '"hunter2"', "SPRAWL_DATA_DIR": "/data # SSD"}
    loaded = load(parse_flags([]), environment)
    assert loaded.settings.s3_secret_key == '"hunter2"'
    assert loaded.warnings == (
        "SPRAWL_DATA_DIR contains a # comment, used as part of the value",
        "MINIO_SECRET_KEY contains surrounding quotes, used as part of the value",
    )


def test_a_shell_can_source_a_crlf_env_file(tmp_path):
    (tmp_path / "env").write_bytes(b'SPRAWL_LOG_LEVEL="DEBUG"\r\nSPRAWL_DATA_DIR=/srv/x\r\n')
    script = 'set -a; . "$1"; exec "$0" -m sprawl.cli.node -printConfig'
    command = ["sh", "-c", script, sys.executable, tmp_path / "env"]
    output = subprocess.check_output(command, env={"PATH": os.defpath}, text=True)
    assert 'logLevel = "debug"' in output
    assert 'dataDir = "/srv/x"' in output


@pytest.fixture
def save(tmp_path):
    def write(*lines, encoding="utf-8"):
        path = tmp_path / "file"
        path.write_bytes(("\ufeff" + "\r\n".join((*lines, ""))).encode(encoding))
        path.chmod(0o600)
        return path

    return write


def test_a_settings_file_saved_on_windows(save):
    path = save("bindPort = 1", 'dataDir = "/größe"')
    settings = load(parse_flags([f"-settings={path}"]), {}).settings
    assert (settings.bind_port, settings.data_dir) == (1, "/größe")


def test_a_cluster_secret_file_saved_on_windows(save):
    secrets = cluster_secrets(read(f"-clusterSecretFile={save('old', 'new')}"))
    assert [secret.decode("utf-8-sig") for secret in secrets] == ["old", "new"]
    assert set(accepted_secrets(secrets)) == set(accepted_secrets((b"old", b"new")))


def test_a_secret_file_with_a_utf8_mark_signs_as_in_earlier_releases(tmp_path):
    (tmp_path / "secret").write_text("old\n", encoding="utf-8-sig")
    secrets = cluster_secrets(read(f"-clusterSecretFile={tmp_path / 'secret'}"))
    assert accepted_secrets(secrets) == (b"\xef\xbb\xbfold", b"old")


def test_a_webhook_secret_file_saved_on_windows(save):
    path = save("whsec_" + base64.b64encode(b"k" * 32).decode())
    assert read_secrets(str(path.parent), path.name) == (b"k" * 32,)


async def test_a_thresholds_file_saved_on_windows(save):
    path = save('{"cpu_scale_up_threshold": 66}')
    scaling = Scaling({}, "default", file=path, reload_s=1, now_ns=lambda: 0)
    await scaling.reload()
    assert scaling.thresholds.number("cpu_scale_up_threshold") == 66


async def test_files_in_utf16_are_rejected_with_the_remedy(save):
    path = save("text", encoding="utf-16-le")
    with pytest.raises(SettingsError, match="save it as UTF-8"):
        load(parse_flags([f"-settings={path}"]), {})
    with pytest.raises(StartError, match="save it as UTF-8"):
        cluster_secrets(read(f"-clusterSecretFile={path}"))
    with pytest.raises(InvalidRequest, match="save it as UTF-8"):
        read_secrets(str(path.parent), path.name)
    with pytest.raises(InvalidRequest, match="save it as JSON in UTF-8"):
        await Scaling({}, "default", file=path, reload_s=1, now_ns=lambda: 0).reload()


def test_a_disk_size_of_zero_sets_no_limit_and_no_upload_threshold():
    unlimited = read("-diskMaxSize=0")
    assert unlimited.disk_max_size == read().disk_max_size == 0
    assert unlimited.upload_threshold_bytes > 1 << 60
    assert read().upload_threshold_bytes == 1 << 30
    assert read("-diskMaxSize=5MiB").upload_threshold_bytes == 5 << 20


@pytest.mark.parametrize(
    ("flags", "limit", "threshold"),
    [
        ("-diskToCloudSize=5GiB", 0, 5 << 30),
        ("-diskMaxSize=9GiB", 9 << 30, 9 << 30),
        ("-diskMaxSize=9GiB -diskToCloudSize=5GiB", 9 << 30, 5 << 30),
        ("-diskMaxSize=2GiB -diskToCloudSize=5GiB", 2 << 30, 2 << 30),
        ("-diskMaxSize=2GiB -diskToCloudSize=0", 2 << 30, 2 << 30),
        ("-diskMaxSize=0 -diskToCloudSize=5GiB", 0, 5 << 30),
    ],
)
def test_the_upload_threshold_is_independent_of_the_disk_limit(flags, limit, threshold):
    settings = read(*flags.split())
    assert (settings.disk_max_size, settings.upload_threshold_bytes) == (limit, threshold)
