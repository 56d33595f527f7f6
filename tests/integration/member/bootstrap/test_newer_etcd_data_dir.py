"""Test starting on the data directory of an etcd release that is newer than Kvorum."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.embedded_member import async_test, make_member_config, run_member_with_config
from harness.grpc_client import RANGE
from kvorum._cli.utl.migrate import _convert_to_etcd
from kvorum._hosting.provisioning.database_io import update_buckets
from kvorum._member.backend import Bucket
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum.embed import Member


@pytest.mark.realtime
@async_test
async def test_rejected_data_dir_is_accepted_after_downgrade(tmp_path: Path) -> None:
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        await client.put(b"k")
    _convert_to_etcd(Path(config.data_dir), timeout=1.0)
    etcd_database = Path(config.snap_dir, "db")

    update_buckets(etcd_database, {Bucket.CLUSTER: {b"clusterVersion": b"3.8.0"}})
    with pytest.raises(BadDataDirectoryError, match="supports only versions up to"):
        await Member(config).start()

    update_buckets(etcd_database, {Bucket.CLUSTER: {b"clusterVersion": b"3.7.0"}})
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1
