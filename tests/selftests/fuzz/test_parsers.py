"""Parsers raise only their declared exceptions, whatever the input.

Use ``python -m fuzz.coverage_guided`` for longer runs.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fuzz.parser_targets import PARSERS


@pytest.mark.parametrize("name", PARSERS)
@given(data=st.binary(max_size=2_000))
def test_parser_raises_only_declared_exceptions(name: str, data: bytes) -> None:
    PARSERS[name].run_input(data)
