"""Programs that stand between clients and a cluster of Kvorum or etcd members.

`gateway` forwards TCP connections. All other modules form the gRPC proxy: `service` receives the
calls, `upstream` chooses a member for them, and `pool` a connection. `watches`, `cache` and
`shared_calls` save the cluster work. `namespace` rewrites keys with the help of `messages`,
`resolver` lists the other proxies, and `web` serves plain HTTP.
"""
