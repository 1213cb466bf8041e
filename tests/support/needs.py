"""Detect optional test prerequisites.

A test declares ``@pytest.mark.needs("chromium")`` and calls the matching finder for the path. If
the finder returns None, ``tests/conftest.py`` skips the test and lists it in the summary.
"""

import importlib.util
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[2]
# The previous release, which is the only one that the tests run.
OLDER = "a16181d2"


def _working(*candidates: str | Path) -> str | None:
    """Return the first candidate whose ``--version`` succeeds, skipping broken shims."""
    for candidate in candidates:
        path = shutil.which(candidate)
        if path is None:
            continue
        asked = subprocess.run([path, "--version"], capture_output=True, timeout=120, check=False)
        if asked.returncode == 0:
            return path
    return None


def chromium() -> str | None:
    """Path of a Chromium or Chrome that can run headless."""
    return _working("chromium", "chromium-browser", "google-chrome")


def curl() -> str | None:
    """Path of curl, which the commands of the README call."""
    return _working("curl")


def openssl() -> str | None:
    """Path of the openssl command, which generates test certificates."""
    return shutil.which("openssl")


def nginx() -> str | None:
    """Path of nginx, which Debian installs outside an ordinary user's PATH."""
    return shutil.which("nginx") or shutil.which("/usr/sbin/nginx")


def redis_server() -> str | None:
    """Path of the Redis server, against which the Celery transport is compared."""
    return _working("redis-server")


def prometheus() -> str | None:
    """Path of the Prometheus server."""
    return _working("prometheus")


def promtool() -> str | None:
    """Path of promtool, which tests alert rules."""
    return _working("promtool")


def java() -> str | None:
    """Path of a Java launcher that comes with a compiler, so it can run a source file."""
    return _working("java") if _working("javac") else None


def _jars(name: str) -> str | None:
    command = [_ROOT / "scripts/jars.sh", "find", name]
    found = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    return found.stdout.strip() if found.returncode == 0 and shutil.which("java") else None


def apache_kafka() -> str | None:
    """Directory of the jars of Apache Kafka's broker, client and tools."""
    return _jars("kafka")


def kafka_streams() -> str | None:
    """Directory of the jars of Kafka Streams."""
    return _jars("kafka-streams") if java() else None


def mirror_maker() -> str | None:
    """Directory of the jars of MirrorMaker 2."""
    return _jars("mirror-maker")


def spark_kafka() -> str | None:
    """Directory of the jars of Spark SQL and its Kafka connector."""
    return _jars("spark") if java() else None


def flink() -> str | None:
    """Directory of Flink's jars."""
    return _jars("flink") if java() else None


def debezium() -> str | None:
    """Directory of the jars of Kafka Connect and Debezium's PostgreSQL connector."""
    return _jars("debezium")


def postgresql() -> str | None:
    """Directory of PostgreSQL's programs."""
    command = [_ROOT / "scripts/postgresql.sh", "find"]
    found = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    return found.stdout.strip() if found.returncode == 0 else None


def pgbouncer() -> str | None:
    """Path of PgBouncer, which Debian installs outside an ordinary user's PATH."""
    return _working("pgbouncer", "/usr/sbin/pgbouncer")


def database_drivers() -> str | None:
    """Path of one of the drivers that only the outbox's tests use, if all are installed."""
    paths = [*map(_importable, ("aiosqlite", "asyncpg", "pg8000", "psycopg2", "psycopg_pool"))]
    return paths[0] if all(paths) else None


def quixstreams() -> str | None:
    """Path of Quix Streams, which also installs confluent-kafka."""
    return _importable("quixstreams")


def _kafka_driver(name: str) -> str | None:
    path = _ROOT / "build/kafka-clients" / name
    return str(path) if path.exists() else None


def kafka_java() -> str | None:
    """Directory of the compiled driver of Kafka's Java client."""
    return _kafka_driver("java") if apache_kafka() else None


def franz_go() -> str | None:
    """Path of the franz-go driver."""
    return _kafka_driver("franz-go")


def kafkajs() -> str | None:
    """Path of the KafkaJS driver."""
    return _kafka_driver("driver.mjs")


def kafka_python() -> str | None:
    """Directory of kafka-python 2.0.2."""
    return _kafka_driver("kafka-python")


def _sqs_client(name: str) -> str | None:
    path = _ROOT / "build/sqs-clients" / name
    return str(path) if path.exists() else None


def sqs_javascript() -> str | None:
    """Directory of the programs that use sqs-consumer."""
    path = _sqs_client("traffic.mjs")
    return path and str(Path(path).parent)


def sqs_go() -> str | None:
    """Path of the worker that uses the AWS SDK for Go."""
    return _sqs_client("go-worker")


def sqs_watermill() -> str | None:
    """Path of the program that uses Watermill."""
    return _sqs_client("watermill")


def sqs_spring() -> str | None:
    """Directory of the jars of Spring Boot and Spring Cloud AWS."""
    return _jars("spring-sqs") if java() else None


def sqs_dramatiq() -> str | None:
    """Directory of Dramatiq and its SQS broker."""
    return _sqs_client("dramatiq")


def sqs_java() -> str | None:
    """Directory of the jars of the SQS client of the AWS SDK for Java."""
    return _jars("aws-sqs") if java() else None


def kcat() -> str | None:
    """Path of kcat."""
    return shutil.which("kcat")


def nodejs() -> str | None:
    """Path of Node.js."""
    return _working("node")


def chromedriver() -> str | None:
    """Path of the driver that goes with Debian's Chromium."""
    return _working("chromedriver")


def _importable(name: str) -> str | None:
    found = importlib.util.find_spec(name)
    return found.origin if found is not None else None


def openapi_python_client() -> str | None:
    """Location of the Python client generator."""
    return _importable("openapi_python_client")


def openapi_typescript() -> str | None:
    """The npm packages that ``scripts/typescript.sh`` installed."""
    modules = _ROOT / "build/typescript/node_modules"
    return str(modules) if (modules / ".bin/openapi-typescript").exists() and nodejs() else None


def javascript_client() -> str | None:
    """The JavaScript client, if ``scripts/javascript.sh`` has installed its compiler."""
    client = _ROOT / "clients/js"
    return str(client) if (client / "node_modules/.bin/tsc").exists() and nodejs() else None


def pyright() -> str | None:
    """Path of the pyright package, if Node.js can run it."""
    return _importable("pyright") if nodejs() else None


def selenium() -> str | None:
    """Path of the selenium package."""
    return _importable("selenium")


def schemathesis() -> str | None:
    """Path of the schemathesis package."""
    return _importable("schemathesis")


def duckdb() -> str | None:
    """Path of DuckDB, if the whole ``sql`` extra is installed."""
    found = [_importable(name) for name in ("duckdb", "fsspec", "pytz")]
    return found[0] if all(found) else None


def polars() -> str | None:
    """Path of the Polars package."""
    return _importable("polars")


def spark() -> str | None:
    """Path of PySpark, if Java is also available."""
    return _importable("pyspark") if _working_java() else None


def _working_java() -> bool:
    path = shutil.which("java")
    if path is None:
        return False
    return (
        subprocess.run([path, "-version"], capture_output=True, timeout=120, check=False).returncode
        == 0
    )


def pyarrow() -> str | None:
    """Path of the pyarrow package."""
    return _importable("pyarrow")


def python27() -> str | None:
    """Path of a Python 2.7, which the Autobahn test suite for WebSocket servers runs on."""
    named = os.environ.get("SPRAWL_PYTHON27", "python2.7")
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    kept = sorted(pyenv.glob("versions/2.7*/bin/python2.7"))
    return _working(named, *kept)


def python315() -> str | None:
    """Path of Python 3.15, which the client supports although the node does not."""
    return _working("python3.15")


def go() -> str | None:
    """Path of the Go command."""
    path = shutil.which("go")
    if path is None:
        return None
    asked = subprocess.run([path, "version"], capture_output=True, timeout=120, check=False)
    return path if asked.returncode == 0 else None


def minio() -> str | None:
    """Path of an installed MinIO server, from MINIO_BIN, PATH or the cache."""
    command = [str(_ROOT / "scripts/minio.sh"), "find"]
    asked = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    return asked.stdout.strip() or None


def _installed_by(script: str) -> str | None:
    command = [_ROOT / "scripts" / script, "find"]
    found = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    return found.stdout.strip() or None


def kubernetes() -> str | None:
    """Directory of the Kubernetes control plane, etcd, kubectl and Helm."""
    return _installed_by("kubernetes.sh")


def opentofu() -> str | None:
    """Directory of OpenTofu and its Kafka provider."""
    return _installed_by("opentofu.sh")


def seaweedfs() -> str | None:
    """Path of SeaweedFS's server."""
    return _installed_by("seaweedfs.sh")


def s3s_fs() -> str | None:
    """Path of s3s-fs, a second S3 server."""
    cargo = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    return _working("s3s-fs", cargo / "bin/s3s-fs")


def valgrind() -> str | None:
    """Path of valgrind, whose callgrind counts instructions."""
    return _working("valgrind")


def small_mount() -> str | None:
    """Path of mount, where this user may mount a small file system."""
    path = shutil.which("mount")
    if path is None or shutil.which("unshare") is None:
        return None
    command = ["unshare", "--mount", path, "-t", "tmpfs", "tmpfs", "/mnt"]
    asked = subprocess.run(command, capture_output=True, check=False)
    return path if asked.returncode == 0 else None


def _first_to_succeed(programs: list[str], *arguments: str) -> str | None:
    for program in programs:
        command = [*program.split(), *arguments]
        if shutil.which(command[0]):
            result = subprocess.run(command, capture_output=True, check=False)
            if result.returncode == 0:
                return program
    return None


def image() -> str | None:
    """Name of the container engine that has the image ``sprawl``."""
    return _first_to_succeed(["docker", "podman"], "image", "inspect", "sprawl")


def compose() -> str | None:
    """Command that runs Docker Compose, if it reaches an engine."""
    return _first_to_succeed(["docker compose", "docker-compose"], "ls")


def make_setup() -> str | None:
    """Path of the project's Python, if ``make run`` has nothing to install or build."""
    python = _ROOT / ".venv/bin/python"
    done = [python.parents[1] / name for name in ("installed.stamp", "built.stamp")]
    if not all(path.exists() for path in (python, *done)):
        return None
    profile = os.environ.get("SPRAWL_BUILD_PROFILE", "local")
    installed = _stamp("requirements/run.lock", "requirements/build.lock")
    sources = "setup.py", "pyproject.toml", "native", "sprawl/_hot", "sprawl/util/step_log.py"
    built = f"{profile} {_stamp(*sources)}"
    is_done = done[0].read_text().startswith(installed) and done[1].read_text().strip() == built
    return str(python) if is_done else None


def _stamp(*paths: str) -> str:
    command = [sys.executable, "-I", "-S", "scripts/stamp.py", *paths]
    asked = subprocess.run(command, capture_output=True, text=True, check=True, cwd=_ROOT)
    return asked.stdout.strip()


def older_revision() -> str | None:
    """The revision for mixed-version tests, if this checkout contains it."""
    if shutil.which("git") is None:
        return None
    command = ["git", "cat-file", "-e", f"{OLDER}^{{commit}}"]
    asked = subprocess.run(command, capture_output=True, timeout=120, check=False, cwd=_ROOT)
    return OLDER if asked.returncode == 0 else None


def strace() -> str | None:
    """Path of strace, if it can inject system call errors."""
    path = _working("strace")
    if path is None:
        return None
    with tempfile.TemporaryDirectory() as folder:
        inject = ["-e", "trace=fsync", "-e", "inject=fsync:error=EIO:when=1"]
        program = "import os; os.fsync(os.open('.', os.O_RDONLY))"
        command = [path, "-o", f"{folder}/trace", *inject, sys.executable, "-c", program]
        asked = subprocess.run(command, capture_output=True, timeout=120, check=False, cwd=folder)
    return path if b"Input/output error" in asked.stderr else None


def faketime() -> str | None:
    """Path of thread-safe libfaketime, if it can shift only the wall clock."""
    program = "import time; print(time.time() - time.monotonic())"
    for path in sorted(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1")):
        real, faked = (
            subprocess.run(
                [sys.executable, "-c", program],
                env=os.environ | preload, capture_output=True, timeout=30, check=False,
            ).stdout
            for preload in ({}, faked_clock(path) | {"FAKETIME": "+86400"})
        )  # fmt: skip
        if real and faked and 86_000 < float(faked) - float(real) < 87_000:
            return str(path)
    return None


def faked_clock(library: str | Path) -> dict[str, str]:
    """Return the variables that apply libfaketime to the wall clock only."""
    return {"LD_PRELOAD": str(library), "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}


def time_namespace() -> str | None:
    """Path of unshare, if this user can create time namespaces."""
    path = shutil.which("unshare")
    if path is None:
        return None
    program = "import time; print(time.monotonic())"
    command = [*monotone_clock(86_400), sys.executable, "-c", program]
    asked = subprocess.run(command, capture_output=True, timeout=30, check=False)
    is_moved = asked.returncode == 0 and float(asked.stdout) > time.monotonic() + 80_000
    return path if is_moved else None


def monotone_clock(ahead_s: int) -> list[str]:
    """Return a command prefix that shifts the monotonic clock by ``ahead_s``."""
    return ["unshare", "--time", f"--monotonic={ahead_s}", f"--boottime={ahead_s}"]


def namespaces() -> str | None:
    """Path of ip, if this user can create and partition network namespaces."""
    path = shutil.which("ip")
    if path is None or shutil.which("nsenter") is None:
        return None
    from tests.support.system.namespaces import Network

    try:
        with Network(2) as network:
            one, two = network.spaces
            one.lose(two)
            one.find(two)
            # A refused connection, unlike a timeout, shows that the peer is reachable.
            program = f"import socket; socket.create_connection(({two.address!r}, 9), 10)"
            command = [*one.command, sys.executable, "-c", program]
            asked = subprocess.run(command, capture_output=True, timeout=30, check=False)
            return path if b"ConnectionRefusedError" in asked.stderr else None
    except OSError:
        return None


def own_cgroup() -> str | None:
    """Directory of this process's cgroup v2, if it may create groups below it."""
    for mount in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified"):
        if Path(mount, "cgroup.controllers").exists():
            path = mount + Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
            return path if os.access(path, os.W_OK) else None
    return None


def systemd_containers() -> str | None:
    """Path of systemd, if it can run this Python as a service in a container."""
    path = _working("/usr/lib/systemd/systemd")
    if not (path and own_cgroup() and namespaces()):
        return None
    # The container's users are unprivileged, and read the repository and Python as "others".
    python = Path(sys.base_prefix)
    shared = (_ROOT, _ROOT / "sprawl", python)
    if not all(folder.stat().st_mode & 0o005 == 0o005 for folder in shared):
        return None
    # The node's unit sets ProtectHome.
    if python.is_relative_to("/root") or python.is_relative_to("/home"):
        return None
    command = ["unshare", "--user", "--keep-caps", "true"]
    asked = subprocess.run(command, capture_output=True, timeout=120, check=False)
    return path if asked.returncode == 0 else None


def packet_filter() -> str | None:
    """Path of iptables, if a new network namespace can drop large packets and limit its rate."""
    from tests.support.system.namespaces import DROP_LARGE, LIMIT_RATE

    if shutil.which("unshare") is None:
        return None
    for command in (
        ("iptables", "-A", "INPUT", *DROP_LARGE),
        ("tc", "qdisc", "add", "dev", "lo", *LIMIT_RATE),
    ):
        isolated = ["unshare", "--net", *command]
        if subprocess.run(isolated, capture_output=True, timeout=30, check=False).returncode:
            return None
    return shutil.which("iptables")


def resets() -> str | None:
    """Path of ss, if it can reset another process's connections."""
    from tests.support.system.namespaces import RESET

    path = shutil.which(RESET[0])
    if path is None:
        return None
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname(), 10) as one,
    ):
        other, _ = listening.accept()
        with other:
            command = [*RESET, "sport", "=", f":{one.getsockname()[1]}"]
            subprocess.run(command, capture_output=True, timeout=30, check=False)
            other.settimeout(1)
            try:
                other.recv(1)
            except ConnectionResetError:
                return path
            except TimeoutError:
                # The connection survived: the kernel cannot destroy sockets.
                return None
    return None


def memory_limit() -> str | None:
    """Path of the parent cgroup, if this user can set memory limits."""
    from bench.peers.measure import Missing
    from bench.sustained.memory_limit import memory_group

    try:
        with memory_group() as group:
            group.limit(1 << 30)
            return str(group.path.parent)
    except Missing, OSError:
        return None


def slow_processor() -> str | None:
    """Path of the cgroup hierarchy, if this user can set CPU quotas."""
    from tests.support.system.cpu_quota import new_quota

    try:
        group = new_quota(0.5)
    except OSError:
        return None
    group.rmdir()
    return str(group.parent)


def _volume(filesystem: str) -> str | None:
    """Simulate power loss on a temporary volume; return its device name on success."""
    from tests.support.system.volume import BYTES_MIN, Volume

    with tempfile.TemporaryDirectory() as folder:
        try:
            with Volume(Path(folder) / "volume", BYTES_MIN[filesystem], filesystem) as volume:
                volume.cut_power()
                return volume.device
        except OSError:
            return None


def power_cut() -> str | None:
    """A loop device, when this user may mount an ext4 image and shut it down."""
    return _volume("ext4")


def xfs() -> str | None:
    """A loop device, when this user may mount an XFS image and shut it down."""
    return _volume("xfs")


def slow_disk() -> str | None:
    """A loop device, if this user can throttle writes to it."""
    from tests.support.system.volume import BYTES_MIN, Volume

    with tempfile.TemporaryDirectory() as folder:
        try:
            with Volume(Path(folder) / "volume", BYTES_MIN["ext4"]) as volume:
                volume.limit_writes(1 << 30)
                volume.limit_writes(0)
                return volume.device
        except OSError:
            return None


FINDERS: dict[str, tuple[Callable[[], str | None], str]] = {
    "chromium": (chromium, "no working chromium on PATH (Debian: apt install chromium)"),
    "curl": (curl, "no curl on PATH (Debian: apt install curl)"),
    "openssl": (openssl, "no openssl on PATH (Debian: apt install openssl)"),
    "nginx": (nginx, "no nginx (Debian: apt install nginx-light)"),
    "tinyproxy": (
        lambda: shutil.which("tinyproxy"),
        "no tinyproxy (Debian: apt install tinyproxy-bin)",
    ),
    "redis": (redis_server, "no redis-server on PATH (Debian: apt install redis-server)"),
    "prometheus": (prometheus, "no prometheus on PATH (Debian: apt install prometheus)"),
    "promtool": (promtool, "no promtool on PATH (Debian: apt install prometheus)"),
    "java": (java, "no JDK on PATH (Java 25: https://adoptium.net)"),
    "apache-kafka": (apache_kafka, "no Apache Kafka (scripts/jars.sh install kafka)"),
    "kafka-streams": (kafka_streams, "no Kafka Streams (scripts/jars.sh install kafka-streams)"),
    "mirror-maker": (mirror_maker, "no MirrorMaker 2 (scripts/jars.sh install mirror-maker)"),
    "spark-kafka": (
        spark_kafka,
        "no Spark with its Kafka connector (scripts/jars.sh install spark)",
    ),
    "flink": (flink, "no Flink (scripts/jars.sh install flink)"),
    "debezium": (debezium, "no Debezium (scripts/jars.sh install debezium)"),
    "postgresql": (postgresql, "no PostgreSQL server (scripts/postgresql.sh install)"),
    "pgbouncer": (pgbouncer, "no PgBouncer (Debian: apt install pgbouncer)"),
    "database-drivers": (
        database_drivers,
        "no asyncpg and other drivers (pip install --no-deps -r requirements/drivers.lock)",
    ),
    "quixstreams": (quixstreams, "no Quix Streams (pip install -e '.[streams]')"),
    "kafka-java": (kafka_java, "no driver for Kafka's Java client (scripts/kafka-clients.sh)"),
    "franz-go": (franz_go, "no franz-go driver (scripts/kafka-clients.sh)"),
    "kafkajs": (kafkajs, "no KafkaJS driver (scripts/kafka-clients.sh)"),
    "kafka-python": (kafka_python, "no kafka-python 2.0.2 (scripts/kafka-clients.sh)"),
    "sqs-javascript": (sqs_javascript, "no sqs-consumer (scripts/sqs-clients.sh)"),
    "sqs-go": (sqs_go, "no worker with the AWS SDK for Go (scripts/sqs-clients.sh)"),
    "sqs-dramatiq": (sqs_dramatiq, "no dramatiq-sqs (scripts/sqs-clients.sh)"),
    "sqs-java": (sqs_java, "no AWS SDK for Java (scripts/sqs-clients.sh)"),
    "sqs-spring": (sqs_spring, "no Spring Cloud AWS (scripts/sqs-clients.sh)"),
    "sqs-watermill": (sqs_watermill, "no Watermill program (scripts/sqs-clients.sh)"),
    "kerberos": (
        lambda: shutil.which("krb5kdc") and shutil.which("kadmin.local"),
        "no Kerberos KDC on PATH (Debian: apt install krb5-kdc krb5-admin-server)",
    ),
    "kcat": (kcat, "no kcat on PATH (Debian: apt install kcat)"),
    "kubernetes": (kubernetes, "no Kubernetes control plane (scripts/kubernetes.sh install)"),
    "opentofu": (opentofu, "no OpenTofu with the Kafka provider (scripts/opentofu.sh install)"),
    "nodejs": (nodejs, "no node on PATH (Node.js 26: https://nodejs.org)"),
    "chromedriver": (chromedriver, "no chromedriver on PATH (Debian: apt install chromium-driver)"),
    "openapi-python-client": (
        openapi_python_client,
        "no openapi-python-client (pip install -e '.[e2e]')",
    ),
    "openapi-typescript": (openapi_typescript, "no openapi-typescript (scripts/typescript.sh)"),
    "javascript-client": (javascript_client, "no JavaScript client (scripts/javascript.sh)"),
    "pyright": (pyright, "no pyright with Node.js (pip install -e '.[lint]')"),
    "selenium": (selenium, "no selenium (pip install -e '.[e2e]')"),
    "schemathesis": (schemathesis, "no schemathesis (pip install -e '.[fuzz]')"),
    "duckdb": (duckdb, "no duckdb with fsspec and pytz (pip install -e '.[sql]')"),
    "polars": (polars, "no polars (pip install polars)"),
    "spark": (
        spark,
        "no pyspark with Java (pip install -e '.[scale]'; Java 25: https://adoptium.net)",
    ),
    "pyarrow": (pyarrow, "no pyarrow (pip install pyarrow)"),
    "python2.7": (
        python27,
        "no Python 2.7 for Autobahn (pyenv install 2.7.18, or SPRAWL_PYTHON27=path)",
    ),
    "python3.15": (python315, "no python3.15 on PATH (uv python install 3.15)"),
    "go": (go, "no go on PATH (Go 1.27: https://go.dev/dl)"),
    "minio": (
        minio,
        "no MinIO server (scripts/minio.sh build, which needs micromamba or Go; or MINIO_BIN=path); untested fault scenarios: M1, M2, M4, M5",
    ),
    "seaweedfs": (seaweedfs, "no SeaweedFS server (scripts/seaweedfs.sh install)"),
    "s3s-fs": (
        s3s_fs,
        "no second S3 server (cargo install s3s-fs --version 0.17.0 --locked --features binary)",
    ),
    "make-setup": (
        make_setup,
        "make run would install or build first (run the tests by make test)",
    ),
    "valgrind": (valgrind, "no valgrind on PATH (Debian: apt install valgrind)"),
    "small-mount": (small_mount, "no permission to mount a small file system (run as root)"),
    "older-revision": (
        older_revision,
        f"revision {OLDER} is not in this checkout (git fetch --unshallow); untested: rolling upgrades, and N6 with mixed versions",
    ),
    "strace": (
        strace,
        "no strace that may inject (apt install strace, allow ptrace); untested fault scenarios: K3, P5, P6",
    ),
    "faketime": (
        faketime,
        "no libfaketime that works (Debian: apt install faketime); untested fault scenarios: T1, T2",
    ),
    "power-cut": (
        power_cut,
        "no ext4 on a loop device (root, /dev/loop-control, mkfs.ext4); untested fault scenarios: P1, D1 and D2",
    ),
    "slow-disk": (
        slow_disk,
        "cannot throttle a loop device (needs root, cgroup v1 with blkio.throttle); untested fault scenarios: D2 at 1 MB/s",
    ),
    "time-namespace": (
        time_namespace,
        "no time namespaces (needs root, util-linux, Linux 6.2); untested fault scenarios: T3",
    ),
    "namespaces": (
        namespaces,
        "no network namespaces (root, apt install iproute2); untested fault scenarios: K2, P2 to P4, B3, N1 to N5",
    ),
    "systemd-containers": (
        systemd_containers,
        "no systemd in a container (root, cgroup v2, a world-readable checkout, a Python outside /root and /home, apt install systemd)",
    ),
    "packet-filter": (
        packet_filter,
        "cannot filter packets (root, apt install iptables iproute2); untested fault scenarios: N8",
    ),
    "resets": (
        resets,
        "no connection can be reset from outside (root, a kernel with INET_DIAG_DESTROY); untested fault scenarios: N2",
    ),
    "memory-limit": (memory_limit, "cannot set memory limits (root, a cgroup with memory)"),
    "slow-processor": (
        slow_processor,
        "cannot set CPU quotas (root, cgroup v1 with cpu); untested fault scenarios: N5 at 10% CPU",
    ),
    "xfs": (
        xfs,
        "no XFS on a loop device (needs root, apt install xfsprogs); untested fault scenarios: P1 on XFS",
    ),
    "image": (image, "neither Docker nor Podman has the image sprawl (make image)"),
    "compose": (compose, "no Docker Compose (with Podman, set DOCKER_HOST to its socket)"),
}
