"""Settings from flags, environment and file: syntax, precedence and errors."""

import pytest

from sprawl.errors import SettingsError
from sprawl.settings import TABLE, Loaded, load, parse_flags


def loaded(*argv: str, file: bytes = b"", **environment: str) -> Loaded:
    return load(parse_flags(argv), environment, lambda _: file)


def error_for(*argv: str, file: bytes = b"", **environment: str) -> SettingsError:
    with pytest.raises(SettingsError) as caught:
        loaded(*argv, file=file, **environment)
    assert "\n" not in caught.value.detail
    return caught.value


@pytest.mark.parametrize(
    "argv",
    [
        ["-bindPort=7950"],
        ["-bindPort", "7950"],
        ["--bindPort=7950"],
        ["--bindPort", "7950"],
        ["--bind-port=7950"],
        ["-bind-port", "7950"],
        ["--bind_port", "7950"],
        ["-bindPort=0x1f0e"],
        ["-bindPort=1", "-bindPort=7950"],
    ],
)
def test_every_go_flag_spelling_is_accepted(argv: list[str]) -> None:
    assert loaded(*argv).settings.bind_port == 7950


@pytest.mark.parametrize("text", ["1", "t", "T", "true", "TRUE", "True"])
@pytest.mark.parametrize("form", ["-insecure={}", "--insecure={}", "-insecure {}"])
def test_a_true_boolean(text: str, form: str) -> None:
    assert loaded(*form.format(text).split()).settings.insecure is True


@pytest.mark.parametrize("text", ["0", "f", "F", "false", "FALSE", "False"])
@pytest.mark.parametrize("form", ["-autoCreateTopics={}", "--auto-create-topics {}"])
def test_a_false_boolean(text: str, form: str) -> None:
    assert loaded(*form.format(text).split()).settings.auto_create_topics is False


def test_bare_boolean_is_true_and_does_not_consume_next_flag() -> None:
    settings = loaded("-insecure", "-bindPort=7950").settings
    assert (settings.insecure, settings.bind_port) == (True, 7950)


@pytest.mark.parametrize("row", TABLE.values(), ids=str)
def test_every_variable_of_a_setting_sets_it(row: object) -> None:
    from sprawl.settings.kinds import Setting

    assert isinstance(row, Setting)
    text = {
        "text": "x",
        "address": "10.0.0.1",
        "identity": "n1",
        "boolean": "false" if row.default else "true",
        "choice": row.choices[-1] if row.choices else "",
        "duration": "90s",
        "seeds": "a:1",
        "hosts": "a",
        "networks": "10.0.0.0/8",
        "list": "a",
        "domains": "a.example.com",
        "origins": "https://a",
        "size": "1GB",
        "bandwidth": "1MB/s",
    }.get(row.kind, str(int(row.high or 9)) if row.kind == "integer" else "0.5")
    if row.name.endswith("_up_threshold"):
        text = "99" if row.high else "9999"
    for variable in row.variables:
        read = loaded(file=b"", **{variable: text}).settings
        assert read.origin(row.name).where == variable
        assert read.is_given(row.name)


def test_precedence_is_flag_environment_file_default() -> None:
    file = b"bindPort = 3\nhttpPort = 3\nhealthPort = 3\n"
    read = loaded(
        "-bindPort=1", "-settings=f.toml", file=file, SPRAWL_BIND_PORT="2", SPRAWL_HTTP_PORT="2"
    ).settings
    assert (read.bind_port, read.http_port, read.health_port) == (1, 2, 3)
    assert str(read.origin("bind_port")) == "flag -bindPort"
    assert str(read.origin("http_port")) == "environment SPRAWL_HTTP_PORT"
    assert str(read.origin("health_port")) == "file f.toml: healthPort"
    assert str(read.origin("node_id")) == "default"


def test_the_first_variable_of_a_setting_wins() -> None:
    read = loaded(BIND_ADDR="10.0.0.2", SPRAWL_BIND_ADDR="10.0.0.1").settings
    assert read.bind_addr == "10.0.0.1"


def test_empty_value_is_unset() -> None:
    read = loaded("-seeds=", "-bindPort=", SPRAWL_BIND_PORT="7950", SPRAWL_NODE_ID="").settings
    assert read.bind_port == 7950
    assert not read.is_given("seeds")
    assert not read.is_given("node_id")


def test_empty_flag_warns_that_another_source_applies() -> None:
    read = loaded("-seeds=", "-settings=f.toml", file=b'seeds = "a:1"')
    assert read.settings.seeds == ("a:1",)
    assert read.warnings == (
        "-seeds is empty, so it does not override f.toml: seeds; the value none does",
    )
    cleared = loaded("-seeds=none", "-settings=f.toml", file=b'seeds = "a:1"', SEEDS="b:1")
    assert (cleared.settings.seeds, cleared.warnings) == ((), ())
    assert not loaded("-seeds=").warnings
    assert not loaded("-seeds=a:1", "-settings=f.toml", file=b"seeds = []").warnings


def test_settings_file_accepts_flag_names() -> None:
    file = b'bind_port = 1\n"http-port" = 2\nseeds = ["a:1", "b:2"]\ninsecure = true\n'
    read = loaded(SPRAWL_SETTINGS_FILE="f.toml", file=file).settings
    assert (read.bind_port, read.http_port, read.seeds) == (1, 2, ("a:1", "b:2"))
    assert read.insecure


@pytest.mark.parametrize(
    ("file", "part"),
    [
        (b"bindPrt = 1", "f.toml: bindPrt; did you mean bindPort?"),
        (b"bindPort = true", "f.toml: bindPort: expected integer, got a TOML bool"),
        (b"bindPort = [1]", "expected integer, got a TOML list"),
        (b"[cluster]\nx = 1", "unknown setting f.toml: cluster"),
        (b"bindPort = 70000", "f.toml: bindPort: 70000 exceeds the maximum 65535"),
        (b"settings = 'g.toml'", "a settings file cannot include another settings file"),
        (b"bindPort =", "settings file f.toml: Invalid value"),
        (b"\xff", "settings file f.toml: "),
    ],
)
def test_invalid_settings_file_is_rejected(file: bytes, part: str) -> None:
    assert part in error_for("-settings=f.toml", file=file).detail


def test_missing_settings_file_is_rejected() -> None:
    with pytest.raises(SettingsError, match=r"/no/such\.toml: No such file"):
        load(parse_flags(["-settings=/no/such.toml"]), {})


@pytest.mark.parametrize(
    ("argv", "detail"),
    [
        (["-htpPort=1"], "unknown flag -htpPort; did you mean -httpPort?"),
        (["--bindport=1"], "unknown flag -bindport; did you mean -bindPort?"),
        (["-qqqq"], "unknown flag -qqqq"),
        (["start"], "unexpected argument 'start'; settings are given as -name=value"),
        (["--"], "unexpected argument '--'; settings are given as -name=value"),
        (["---bindPort=1"], "unexpected argument '---bindPort=1'; settings are given as"),
        (["-bindPort"], "-bindPort: needs a value"),
        (["-bindPort=x"], "-bindPort: 'x' is not a whole number"),
        (["-bindPort=0"], "-bindPort: 0 is below the minimum 1"),
        (["-bindPort=65536"], "-bindPort: 65536 exceeds the maximum 65535"),
        (["-memoryMaxSize=1"], "-memoryMaxSize: 1 bytes is below the minimum 16777216 bytes"),
        (["-insecure=maybe"], "-insecure: 'maybe' is not a boolean; use true/false"),
        (["-storageType=tape"], "-storageType: 'tape' is not one of memory, disk, s3"),
        (["-seeds=a:b"], "-seeds: 'a:b' is not a comma-separated list of host:port"),
        (["-seeds=a:70000"], "-seeds: 'a:70000' is not a comma-separated list of host:port"),
        (["-httpAddr=1.2.3.4:80"], "-httpAddr: '1.2.3.4:80' is not a host name or an IP address"),
        (["-drainTimeout=soon"], "-drainTimeout: 'soon' is not a duration such as"),
        (["-nodeId=a b"], "-nodeId: 'a b' may contain only letters, digits and _ . : -"),
        (["-dataDir=a\x1bb"], "-dataDir: 'a\\x1bb' contains a non-printable character"),
    ],
)
def test_invalid_flag_gives_one_line_error(argv: list[str], detail: str) -> None:
    assert error_for(*argv).detail.startswith(detail)


def test_errors_never_contain_secrets() -> None:
    assert "hunter2" not in error_for("-s3SecretKey=hunter2\x1b").detail


def test_scale_up_threshold_must_exceed_scale_down() -> None:
    detail = error_for(SPRAWL_CPU_SCALE_UP_THRESHOLD="10").detail
    assert detail.startswith("SPRAWL_CPU_SCALE_UP_THRESHOLD: cpuScaleUpThreshold 10 must be")


@pytest.mark.parametrize("flag", ["-h", "-help", "--help", "--h"])
def test_help_flags_are_recognized(flag: str) -> None:
    assert parse_flags(["-bindPort=1", flag]).asks_help


def test_unknown_sprawl_variables_get_one_warning_each() -> None:
    warnings = loaded(SPRAWL_NOD_ID="a", SPRAWL_XYZZY="b", OTHER="c").warnings
    assert warnings == (
        "unknown variable SPRAWL_NOD_ID has no effect; did you mean SPRAWL_NODE_ID?",
        "unknown variable SPRAWL_XYZZY has no effect",
    )


@pytest.mark.parametrize(
    "variable",
    [
        "SPRAWL_SERVICE_HOST",
        "SPRAWL_SERVICE_PORT",
        "SPRAWL_LB_SERVICE_PORT_HTTP",
        "SPRAWL_PORT",
        "SPRAWL_PORT_8080_TCP_ADDR",
    ],
)
def test_kubernetes_injected_variables_get_no_warning(variable: str) -> None:
    assert loaded(**{variable: "tcp://10.0.0.1:8080"}).warnings == ()


def test_a_service_named_like_a_setting_does_not_set_it() -> None:
    read = loaded(SPRAWL_HTTP_PORT="tcp://10.0.0.1:80")
    assert read.settings.http_port == 8080
    assert "Kubernetes Service" in read.warnings[0]


@pytest.mark.parametrize(("flag", "path"), [("flag", "flag"), ("", "variable")])
def test_the_settings_flag_replaces_its_variable(flag: str, path: str) -> None:
    flags, files = parse_flags([f"-settings={flag}"]), {path: b"bindPort = 1"}
    read = load(flags, {"SPRAWL_SETTINGS_FILE": "variable"}, files.__getitem__).settings
    assert (read.settings, read.bind_port) == (path, 1)


def test_settings_files_merge_in_order() -> None:
    files = {
        "base": b"authFile = 'auth'\nbindPort = 1\nhttpPort = 1\nhealthPort = 1",
        "a,b": b"bind_port = 2\nhttpPort = 2\nseeds = ['a:1']",
        "last": b"bindPort = 3\nseeds = ['b:1']\nauthFile = ''",
    }
    flags = parse_flags(
        ["-healthPort=4", "-settings=base", "-settings=a,b", "--settings", "last", "-settings="]
    )
    result = load(flags, {}, files.__getitem__)
    read = result.settings
    assert (read.auth_file, read.http_port, read.bind_port, read.health_port) == ("auth", 2, 3, 4)
    assert read.seeds == ("b:1",)
    assert result.warnings == ("last: authFile is empty, so it does not override base: authFile",)
    assert str(read.origin("http_port")) == "file a,b: httpPort"


@pytest.mark.parametrize("name", [name for name, row in TABLE.items() if row.default == ()])
def test_repeated_lists_are_joined(name: str) -> None:
    items = {
        "seeds": ("a:1", "b:1"),
        "cors_origins": ("http://a", "http://b"),
        "trusted_proxies": ("::1", "10.0.0.0/8"),
        "tcp_proxies": ("::1", "10.0.0.0/8"),
    }.get(name, ("a", "b"))
    assert getattr(loaded(*(f"-{name}='{one}'" for one in items)).settings, name) == items


@pytest.mark.parametrize("last", ["b", ""])
def test_no_repeated_flag_is_dropped_silently(last: str) -> None:
    result = loaded("-authFile=a", f"-authFile={last}", "-bindPort=1", "-bindPort=1")
    assert result.settings.auth_file == last
    assert result.warnings == ("-authFile is given more than once; only its last value is used",)


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (b"httpPort = 1\n# httpPort = 2\nhttpPort = 3\n", "line 3"),
        (b"clusterSecret = 'hunter2'\n" * 2, "line 2"),
    ],
)
def test_a_repeated_key_is_located(file: bytes, expected: str) -> None:
    detail = error_for("-settings=s.toml", file=file).detail
    assert expected in detail and "set each key once" in detail and "hunter2" not in detail


def test_a_key_in_two_spellings_causes_a_warning() -> None:
    result = loaded("-settings=s.toml", file=b"httpPort = 1\nhttp_port = 2")
    (warning,) = result.warnings
    assert result.settings.http_port == 1 and "httpPort is set in more than one" in warning


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("-seeds=[::1]:7946,fd00::2", "::"),
        ("-advertiseAddr=fd00::2", "::"),
        ("-seeds=[::1]:7946,10.0.0.1", "0.0.0.0"),
        ("-seeds=[::1]:7946 -advertiseAddr=10.0.0.1", "0.0.0.0"),
        ("-seeds=[::1]:7946 -bindAddr=0.0.0.0", "0.0.0.0"),
    ],
)
def test_the_default_bind_address_follows_the_peers(flags: str, expected: str) -> None:
    assert loaded(*flags.split()).settings.bind_addr == expected
