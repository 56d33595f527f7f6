"""Benchmark drivers for etcd client libraries. Each driver runs in its own process.

``python -m bench.drivers.aetcd PORT put 2`` prints the cost of a put with that client. A driver
must depend only on its client, because Kvorum may not be installed in the client's environment.
"""
