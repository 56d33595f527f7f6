"""A member with a proxy in front of it, for the tests of a module that do not disturb them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.member import Member, MemberFactory
from tests.integration.proxy.proxy_kit import Front, proxy_for, single


@pytest.fixture(scope="module")
def member(module_members: MemberFactory) -> Member:
    return single(module_members, "--watch-progress-notify-interval=200ms")


@pytest.fixture(scope="module")
def proxy(module_members: MemberFactory, member: Member) -> Member:
    return proxy_for(module_members, [member])


@pytest.fixture(autouse=True)
def nothing_went_wrong(members: MemberFactory, module_members: MemberFactory) -> Iterator[None]:
    """Exceptions in background tasks and forgotten coroutines show only in the log."""
    yield
    for made in (*members.made, *module_members.made):
        if isinstance(made, Front):
            for sign in ("Traceback", "Warning", '"level":"error"'):
                assert sign not in made.log_text(), made.log_tail()
