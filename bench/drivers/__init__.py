"""Benchmark drivers for etcd client libraries. Each driver runs in its own process.

For example, ``python -m bench.drivers.aetcd PORT put 2`` prints the cost of a put with aetcd. A
driver must depend only on its own client library, because Kvorum might not be installed in that
library's virtual environment.
"""
