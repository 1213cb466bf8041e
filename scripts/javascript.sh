#!/usr/bin/env bash
# Usage: javascript.sh build|lint
# `build` installs the locked tools of clients/js and compiles it, which checks its types.
# `lint` also runs eslint on the client and on the tests, example and benchmark that use it, and
# checks the console's files, except those that sprawl/console/tsconfig.json excludes.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
require_node
client=clients/js

if ! cmp -s $client/package-lock.json $client/node_modules/.installed-lock.json; then
  npm ci --prefix $client --ignore-scripts --no-audit --no-fund
  cp $client/package-lock.json $client/node_modules/.installed-lock.json
fi
$client/node_modules/.bin/tsc --project $client
if [ "${1:-build}" = lint ]; then
  $client/node_modules/.bin/eslint --config $client/eslint.config.js --max-warnings 0 \
    $client/src $client/eslint.config.js $client/describe-api.mjs tests/clients tests/compat/*.mjs examples/express_app.mjs bench/job_cost bench/job_requests bench/jobs bench/queues bench/request_costs bench/soak
  $client/node_modules/.bin/tsc --project sprawl/console
  $client/node_modules/.bin/eslint --config sprawl/console/eslint.config.mjs --max-warnings 0 \
    sprawl/console
fi
