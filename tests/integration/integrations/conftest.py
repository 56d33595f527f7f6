"""Each integration is tested with Kvorum and with etcd."""

from harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)
