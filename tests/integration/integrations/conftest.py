"""Each integration is tested with Kvorum and with etcd."""

from tests.harness.stores import (  # noqa: F401 - fixtures
    store,
    store_factory,
    store_of_etcd35,
    store_of_etcd37,
    store_of_ours,
)
