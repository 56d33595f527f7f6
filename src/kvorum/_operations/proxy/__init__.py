"""Proxies between clients and a cluster of Kvorum or etcd members.

`tcp_gateway` forwards TCP connections. All other modules form the gRPC proxy: `grpc_service`
receives the calls, `upstream` chooses a member for them, and `connection_pool` chooses a
connection. `watch_coalescing`, `range_cache` and `call_coalescing` reduce the load on the cluster,
and `logins` tells whose watches may be merged.
`namespace` rewrites keys using `incremental_rewriter`, `resolver` lists the other proxies, and
`http_endpoints` serves health checks and metrics. docs/operations/proxies.md introduces both
proxies, and these are the details for operators.

The gateway
    If a member does not accept a connection, the gateway tries the next one, and avoids the failed
    member for ``--retry-delay``. Connections to a member that fails are closed. The gateway does
    not notice a member that has lost contact with the others.

    With ``--discovery-srv example.com``, it looks up the SRV records of
    _etcd-client-ssl._tcp.example.com when it starts, and follows their priorities and weights.
    Because DNS responses can be forged, it uses only members with a certificate for example.com,
    signed by ``--trusted-ca-file`` or a system CA. If there are none, it falls back to
    ``--endpoints``. ``--insecure-discovery`` skips this check, and also uses the members without
    TLS in _etcd-client._tcp.example.com.

What the gRPC proxy merges
    Watches are merged if they have the same user, keys, filters and ``prev_kv``. One that starts at
    an older revision is merged once it has caught up. A slow client does not hold up the others,
    and receives the missed events later, unless they have been compacted. The ``fragment`` option
    of watches is ignored.

    Two tokens count as one user if both logins went through this proxy, and no user or role has
    changed between them. If the user loses the permission, a Kvorum member cancels the merged
    watch, and the proxy passes that on. An etcd member lets it continue.

    Reads are cached and lease renewals are merged separately for each login. A lease is renewed
    only when a client asks. The cache holds at most 2,048 responses and 16 MiB.

    With ``--namespace``, leases, users, compaction and snapshots still belong to the whole cluster.
    Permissions refer to the full keys, even if they are granted through the proxy.

When a member fails
    The gRPC proxy uses one member at a time. It moves on, and logs why, if that member fails, has
    no leader, or does not respond to a health check, which takes about ten seconds to notice. A
    lease renewal waits only two seconds, so that clients keep their locks. While no member has a
    leader, only the streams whose clients require one end. The proxy sends pings only with
    ``--dial-keepalive-time``, and then at most one in ten seconds. To follow membership changes,
    set ``--endpoints-auto-sync-interval``.

    A watch ends with the usual error if the cluster has compacted past its last event or progress
    notification. If the login that reopens a watch has expired, all streams that share the watch
    end with UNAVAILABLE, and their clients log in again and resume.

Limits of the gRPC proxy
    The proxy applies a member's limits to each client connection, and has its own
    ``--memory-budget-bytes``. By default, it refuses more than about 350,000 merged watches, or
    14,000 other watches, streams, and calls that wait for a lock or an election. A response fails
    above 96 MiB, or 48 MiB with ``--namespace``. Logins wait in a queue, where connections take
    turns.

    It opens up to 1,024 connections to a member. Separate connections carry transactions, deletes,
    large puts, puts that read the previous value, watches and other streams, reads of ranges,
    locks, and the calls of a client that already has four open. Concurrent calls can therefore take
    effect in any order. A client with seven or more connections can slow down the same kind of
    request for others, and one with hundreds can slow down all requests. A client that replays much
    history delays events for others.

Several gRPC proxies
    A proxy's member list contains only its ``--advertise-client-url``. As in etcd, the default is
    127.0.0.1:23790, whatever ``--listen-addr`` is. Proxies with the same ``--resolver-prefix`` and
    a ``--resolver-ttl`` register below that prefix, and each lists all of them. If authentication
    is enabled, add ``--resolver-user`` and ``--resolver-password-file`` for a user that may read
    and write the prefix. etcd's proxy lacks these two flags.

Large requests behind HAProxy
    HAProxy forwards a connection's data in order, so one request that waits for memory blocks all
    calls on its connection. This happens if a connection sends more than about 8 MB of large
    requests at once. The member notices within seconds, and accepts these requests together as soon
    as they fit into its budget, which by default has space for about 150 MB. Such connections take
    turns. After 30 seconds as next in line, a connection's requests are accepted anyway, and some
    fail if the memory runs out. A very slow uploader can cause that full wait each time.

    Raise the members' ``--memory-budget-bytes`` if you raise HAProxy's
    tune.h2.max-concurrent-streams, or if more than six connections each send 100 MB at once. Renew
    short leases on a different connection than the one that sends bursts of large requests.

The gRPC proxy reuses a member's listeners, TLS and HTTP/2 server, and the client's connections. It
sends all calls to one member, and repeats a call elsewhere only if it is a read or certainly had no
effect. A cancellation reaches the member at once.
"""
