"""The toolkit is tested with the fixtures of the recipes, which are built from it."""

from tests.integration.recipes.conftest import (  # noqa: F401 - fixtures
    db,
    name,
    shared_server_etcd35,
    shared_server_etcd37,
    shared_server_factory,
    shared_server_kvorum,
    store,
)
