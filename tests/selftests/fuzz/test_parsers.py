"""No bytes make a parser raise what it does not say. ``python -m fuzz.guided`` looks longer."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fuzz.parsers import PARSERS


@pytest.mark.parametrize("name", PARSERS)
@given(data=st.binary(max_size=2_000))
def test_parser_raises_only_declared_exceptions(name: str, data: bytes) -> None:
    PARSERS[name].run_input(data)
