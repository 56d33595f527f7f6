"""A module-scoped member and proxy, shared by the tests that do not disrupt them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.member_process import MemberFactory, MemberProcess
from tests.integration.operations.proxy.proxy_harness import (
    ProxyProcess,
    start_grpc_proxy,
    start_single_member,
)


@pytest.fixture(scope="module")
def member(module_members: MemberFactory) -> MemberProcess:
    return start_single_member(module_members, "--watch-progress-notify-interval=200ms")


@pytest.fixture(scope="module")
def proxy(module_members: MemberFactory, member: MemberProcess) -> MemberProcess:
    return start_grpc_proxy(module_members, [member])


@pytest.fixture(autouse=True)
def proxy_log_check(members: MemberFactory, module_members: MemberFactory) -> Iterator[None]:
    """Check the proxy logs after each test. Errors in background tasks and warnings about unawaited
    coroutines are not reported anywhere else."""
    yield
    for process in (*members.members, *module_members.members):
        if isinstance(process, ProxyProcess):
            for marker in ("Traceback", "Warning", '"level":"error"'):
                assert marker not in process.log_text(), process.log_tail()
