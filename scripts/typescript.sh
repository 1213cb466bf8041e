#!/usr/bin/env bash
# Installs the locked npm packages of the generated-client test into build/typescript.
set -euo pipefail
cd "$(dirname "$0")/.."

mkdir -p build/typescript
cp tests/contract/interop/typescript/package*.json build/typescript
cd build/typescript
npm ci --ignore-scripts --no-audit --no-fund
