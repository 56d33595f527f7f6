"""No bytes make a parser raise what it does not say. ``python -m fuzz.guided`` looks longer."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fuzz.parsers import PARSERS


@pytest.mark.parametrize("name", PARSERS)
@given(data=st.binary(max_size=2_000))
def test_any_bytes_are_read_or_refused(name: str, data: bytes) -> None:
    PARSERS[name].try_on(data)
