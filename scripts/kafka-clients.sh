#!/usr/bin/env bash
# Builds the Java, franz-go and KafkaJS drivers of tests/kafka/clients into build/kafka-clients,
# and installs an old kafka-python there.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

require_jdk
require_node
for program in go npm kcat; do
  command -v "$program" >/dev/null || die "The Kafka client tests need $program, which is not on PATH." \
    "Install Java 25, Maven 3.10, Go 1.27, Node.js 26 and kcat."
done

source=tests/kafka/clients
target=$PWD/build/kafka-clients
jars=$(scripts/jars.sh install kafka)
say "building the Kafka client drivers"
mkdir -p "$target"
javac --release 25 -proc:none -cp "$jars/*" -d "$target/java" "$source/Driver.java"
go build -C "$source/go" -buildvcs=false -o "$target/franz-go"
cp "$source"/js/{package.json,package-lock.json} "$target"
(cd "$target" && npm ci --ignore-scripts --no-audit --no-fund)
cp "$source/js/driver.mjs" "$target"
scripts/setup.sh dev
"$VENV/bin/python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes \
  --upgrade --target "$target/kafka-python" -r "$source/kafka-python.txt"
