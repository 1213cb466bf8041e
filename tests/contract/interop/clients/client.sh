#!/bin/sh
# The scenario of test_clients.py with curl, offering h2c.
set -eu
request() { curl --silent --show-error --http2 --write-out '\n' "$@"; }

request "$1" -d hello -H 'Sprawl-Key: auth0|123' -H 'Sprawl-Header-tenant_id: 7'
request "$1?key=auth0|123&wait=30s&from=time:2020-01-01T00:00:00+02:00"
request "$1?limit=1" -H 'Accept: text/event-stream' | grep '^data:'
request "$1" -H 'Content-Type: application/x-ndjson' --data-binary "@$2"
