#!/usr/bin/env bash
# Installs Apache Kafka, seven Kafka clients and four stream engines, then runs all tests that use
# them. Needs JDK 25, Maven 3.10, Go 1.27, Node.js 26, kcat, and tofu or micromamba.
# T='-k franz' passes options to pytest.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

scripts/kafka-clients.sh
for name in kafka-streams flink spark mirror-maker; do
  scripts/jars.sh install "$name" >/dev/null
done
scripts/minio.sh build >/dev/null
scripts/opentofu.sh install >/dev/null
"$VENV/bin/python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes \
  -r requirements/streams.lock -r requirements/readers.lock
# shellcheck disable=SC2086 # T holds several options
SPRAWL_TESTS=all SPRAWL_REQUIRE=all WORKERS=${WORKERS:-2} parallel_pytest tests/kafka tests/streams ${T:-}
