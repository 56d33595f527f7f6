"""Programs that stand between clients and a cluster of Kvorum or etcd members.

`gateway` forwards TCP connections. All other modules form the gRPC proxy: `service` receives the
calls, and `upstream` passes them on. `watches` and `cache` save the cluster work, `namespace`
rewrites keys, and `web` serves plain HTTP.
"""
