"""Every version of every stored format has a sample. ``tests/integration/hosting/upgrade/`` opens
them, and checks that the code still writes what the newest ones show."""

from __future__ import annotations

import pytest

from harness.stored_samples import SAMPLES
from kvorum._common import stored_formats
from kvorum._common.stored_formats import StoredFormat

FORMATS = [one for one in vars(stored_formats).values() if isinstance(one, StoredFormat)]


@pytest.mark.parametrize("format", FORMATS, ids=lambda one: one.name)
def test_each_version_has_a_sample(format: StoredFormat) -> None:
    names = [f"{format.name}-{version}.tar.xz" for version in range(1, format.version + 1)]
    assert [name for name in names if not (SAMPLES / name).exists()] == []
