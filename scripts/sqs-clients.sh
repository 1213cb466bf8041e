#!/usr/bin/env bash
# Installs the AWS SDKs and job frameworks of tests/sqs into build/sqs-clients.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

require_node
for program in go npm; do
  command -v "$program" >/dev/null ||
    die "The SQS client tests need $program, which is not on PATH." "Install Go 1.27 and Node.js 26."
done

source=tests/sqs/sdks
target=$PWD/build/sqs-clients
say "installing the SQS clients"
mkdir -p "$target"
"$VENV/bin/python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes \
  --upgrade --target "$target/dramatiq" -r "$source/dramatiq.txt"
cp "$source"/js/{package.json,package-lock.json} "$target"
(cd "$target" && npm ci --ignore-scripts --no-audit --no-fund)
cp "$source"/js/*.mjs "$target"
go build -C "$source/go" -buildvcs=false -o "$target/go-worker"
go build -C "$source/go" -buildvcs=false -o "$target/watermill" ./watermill
scripts/jars.sh install aws-sqs >/dev/null
scripts/jars.sh install spring-sqs >/dev/null
