from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.django_caches import make_cache  # noqa: F401
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import Client
from tests.e2e.celery.conftest import machine, make_site  # noqa: F401
from tests.e2e.django_cache.visits import QUOTA


@pytest.fixture
def member(members: MemberFactory, kvorum: Path) -> MemberProcess:
    return members(kvorum, flags=[f"--quota-backend-bytes={QUOTA}"]).start()


@pytest.fixture
def db(member: MemberProcess) -> Iterator[Client]:
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        yield db
