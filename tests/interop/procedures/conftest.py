"""Runs each procedure on Kvorum and, with --long, on etcd 3.7 for comparison."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.member_process import KVORUM_BINARY, MemberFactory
from harness.server_binaries import EtcdBinaries
from tests.interop.procedures.deployment import KVORUMUTL, Deployment


@pytest.fixture(params=["kvorum", pytest.param("etcd", marks=pytest.mark.long)])
def site(
    request: pytest.FixtureRequest, members: MemberFactory, etcd37: EtcdBinaries
) -> Deployment:
    return Deployment(KVORUM_BINARY if request.param == "kvorum" else etcd37.etcd, etcd37, members)


@pytest.fixture(params=["etcdutl", "kvorumutl"])
def utl(request: pytest.FixtureRequest, site: Deployment) -> Path:
    """The tool that restores a snapshot. For etcd, it is etcdutl either way."""
    return KVORUMUTL if request.param == "kvorumutl" and site.is_kvorum else site.etcd.etcdutl
