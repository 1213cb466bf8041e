#!/usr/bin/env bash
# Installs the locked npm packages of the generated-client test into build/typescript.
# openapi-typescript requires the API of TypeScript 5. The alias @typescript/native is the compiler.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
require_node

mkdir -p build/typescript
cp tests/contract/interop/typescript/package*.json build/typescript
cd build/typescript
npm ci --ignore-scripts --no-audit --no-fund
