#!/bin/sh
# Creates a cluster on machines with systemd, over SSH as root: sh deploy/cluster.sh n1 n2 n3
# Kvorum must be installed on each machine, for all users. Existing members are kept, so you can add n4 later with:
# sh deploy/cluster.sh n1 n4
# This script was never tested on real machines: tests/e2e/deploy runs it with scripts that replace ssh and systemctl.
set -eu
remote_script=$(cat <<'EOF'
    set -eu
    if ! systemctl is-active --quiet kvorum; then
        # The first run is not under systemd, because a service does not create a cluster.
        output=$(mktemp)
        echo "$token" | kvorum up ${token:+--join -} >"$output" 2>&1 &
        until grep -q 'kvorum up --join' "$output"; do
            kill -0 $! 2>/dev/null || { cat "$output" >&2; exit 1; }
            sleep 1
        done
        kill $!
        wait $! || true
        grep -v 'kvorum up --join' "$output" >&2
        rm "$output"
        kvorum service install >&2
    fi
    until kvorumctl member token 2>/dev/null; do sleep 1; done # there may be no majority until the member has started
EOF
)
token=
for machine; do
    echo "--- $machine" >&2
    token=$(printf "token='%s'\n%s\n" "$token" "$remote_script" | ssh "root@$machine" sh -s)
done
