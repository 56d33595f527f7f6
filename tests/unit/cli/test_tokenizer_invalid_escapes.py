"""Tests for splitting lines of standard input into words."""

from __future__ import annotations

import pytest

from kvorum._cli.ctl.tokenizer import split_words
from kvorum._cli.framework.errors import CommandError


@pytest.mark.parametrize("escape", [r"\ud800", r"\U00110000", r"\UFFFFFFFF", r"\777"])
def test_out_of_range_escape_is_rejected(escape: str) -> None:
    with pytest.raises(CommandError, match="escape sequence"):
        split_words(f'put "{escape}"')
