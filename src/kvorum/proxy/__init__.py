"""Proxies between clients and a cluster of Kvorum or etcd members.

`tcp_gateway` forwards TCP connections. All other modules form the gRPC proxy: `grpc_service`
receives the calls, `upstream` chooses a member for them, and `connection_pool` chooses a
connection. `watch_coalescing`, `range_cache` and `call_coalescing` reduce the load on the cluster.
`namespace` rewrites keys using `incremental_rewriter`, `resolver` lists the other proxies, and
`http_endpoints` serves health checks and metrics.
"""
