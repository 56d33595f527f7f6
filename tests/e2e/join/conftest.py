"""Instances of ``embed.join`` run on the same machines as those of `kvorum up`."""

from tests.e2e.up.conftest import (  # noqa: F401 - fixtures
    archive_settings,
    lan,
    lan_bucket_url,
    machines,
    shared_machines,
    writer_factory,
)
