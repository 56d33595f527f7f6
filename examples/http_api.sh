#!/bin/sh
# Calls the HTTP API with curl: sh examples/http_api.sh http://localhost:2379
# Run it only against a new member that you can discard, because it enables authentication.
# Keys and values are base64: Z3JlZXRpbmc= is "greeting", and aGVsbG8= is "hello".
set -eu
url=${1:?pass the URL of a new member}

post() {
    path=$1 body=$2
    shift 2
    curl -sS "$url/v3/$path" -d "$body" -w ' %{http_code}\n' "$@"
}

post kv/put '{"key": "Z3JlZXRpbmc=", "value": "aGVsbG8="}'
post kv/range '{"key": "Z3JlZXRpbmc="}'

# The keys from "greet" up to "greeu" are those that start with "greet".
post kv/range '{"key": "Z3JlZXQ=", "range_end": "Z3JlZXU=", "keys_only": true}'

# Create the key only if it is missing. It exists, so the response lacks "succeeded":true.
post kv/txn '{"compare": [{"key": "Z3JlZXRpbmc=", "target": "CREATE", "create_revision": 0}],
              "success": [{"request_put": {"key": "Z3JlZXRpbmc=", "value": "aGk="}}]}'

# An error has an HTTP status, a gRPC status code and a message.
post kv/put '{"value": "aGk="}'

# A watch returns one line for each batch of changes, until you close the connection.
curl -sN --max-time 3 "$url/v3/watch" \
    -d '{"create_request": {"key": "Z3JlZXRpbmc=", "start_revision": 1}}' || true

# A lease expires TTL seconds after its last renewal. Without an ID, the server chooses one.
post lease/grant '{"ID": 7, "TTL": 60}'
post lease/keepalive '{"ID": 7}'

# This returns once you hold the lock "job". To release it, unlock its key, or let the lease expire.
post lock/lock '{"name": "am9i", "lease": 7}'
post lock/unlock '{"key": "am9iLzc="}'

# Before you can enable authentication, you need a user root with the role root.
post auth/user/add '{"name": "root", "password": "secret"}'
post auth/user/grant '{"user": "root", "role": "root"}'
post auth/enable '{}'

# Reads and writes now need a token, so the second request fails.
token=$(post auth/authenticate '{"name": "root", "password": "secret"}' |
    grep -o '"token":"[^"]*' | cut -d'"' -f4)
post kv/range '{"key": "Z3JlZXRpbmc=", "count_only": true}' -H "Authorization: $token"
post kv/range '{"key": "Z3JlZXRpbmc="}'
