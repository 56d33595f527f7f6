"""Tests for parsing, enabling and triggering failpoints."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from harness.polling import HANG_SECONDS
from kvorum._common import failpoint

FAILPOINT_NAME = "walBeforeSync"


@pytest.fixture(autouse=True)
def disabled_failpoints() -> Iterator[None]:
    failpoint.disable_all()
    yield
    failpoint.disable_all()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("return", ["", "", ""]),
        ("return()", ["", "", ""]),
        ('return("a \\"b\\"")', ['a "b"'] * 3),
        ("return(7)", ["7"] * 3),
        ("return(-7)", ["-7"] * 3),
        ("return(true)", ["true"] * 3),
        ("off", [None, None, None]),
        ('2*return("x")', ["x", "x", None]),
        ('1*return("x")->return("y")', ["x", "y", "y"]),
        ('1*return("x")->1*off->return("z")', ["x", None, "z"]),
        ('0*return("x")', [None, None, None]),
        ('0.0%return("x")->return("y")', ["y", "y", "y"]),
        ('100%return("x")', ["x", "x", "x"]),
        ('2*100.0%return("x")', ["x", "x", None]),
        ('3*1*return("x")', ["x", None, None]),
    ],
)
def test_terms_produce_expected_values(text: str, expected: list[str | None]) -> None:
    failpoint.enable(FAILPOINT_NAME, text)
    assert [failpoint.hit(FAILPOINT_NAME) for _ in expected] == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "nothing",
        "panic->",
        "panic panic",
        "return(x)",
        'return("x)',
        "sleep",
        'sleep("fast")',
        "sleep(true)",
        "*panic",
        "1*",
        "break",
    ],
)
def test_invalid_terms_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"failpoint|duration"):
        failpoint.enable(FAILPOINT_NAME, text)
    assert not failpoint.active


def test_active_flag_is_set_while_any_failpoint_is_enabled() -> None:
    assert failpoint.active is False
    failpoint.enable(FAILPOINT_NAME, "off")
    assert failpoint.active is True
    failpoint.enable("walAfterSync", "off")
    failpoint.disable(FAILPOINT_NAME)
    assert failpoint.active is True
    failpoint.disable("walAfterSync")
    assert failpoint.active is False


def test_status_counts_executed_terms() -> None:
    failpoint.enable(FAILPOINT_NAME, '2*return("x")')
    for _ in range(5):
        failpoint.hit(FAILPOINT_NAME)
    assert failpoint.get_failpoint_status(FAILPOINT_NAME) == ('2*return("x")', 2)
    assert failpoint.get_failpoint_status("walAfterSync") == ("", 0)


@pytest.mark.parametrize("text", ['sleep("20ms")', "sleep(20)"])
def test_sleep_term_returns_delay_or_blocks(text: str) -> None:
    failpoint.enable(FAILPOINT_NAME, text)
    assert failpoint.evaluate(FAILPOINT_NAME) == failpoint.FailpointEffect(0.02, None)
    started_at = time.monotonic()
    assert failpoint.hit(FAILPOINT_NAME) is None
    assert time.monotonic() - started_at >= 0.02


def test_unknown_names_are_rejected() -> None:
    for action in (
        failpoint.disable,
        failpoint.get_failpoint_status,
        lambda name: failpoint.enable(name, "off"),
    ):
        with pytest.raises(LookupError, match="does not exist"):
            action("noSuchPoint")
    failpoint.enable(FAILPOINT_NAME, "off")
    with pytest.raises(AssertionError, match="noSuchPoint"):
        failpoint.hit("noSuchPoint")


def test_environment_variable_enables_failpoints() -> None:
    environment = {
        "GOFAIL_FAILPOINTS": f'{FAILPOINT_NAME}=return("a;b");walAfterSync=off;nope=panic;'
    }
    with pytest.raises(ValueError, match="bad failpoint"):
        # As in gofail, a string cannot contain a semicolon.
        failpoint.init_from_gofail_env(environment)
    environment = {
        "GOFAIL_FAILPOINTS": f'{FAILPOINT_NAME}=return("a");walAfterSync=off;nope=panic;'
    }
    assert failpoint.init_from_gofail_env(environment) == ["nope"]
    assert failpoint.hit(FAILPOINT_NAME) == "a"
    assert failpoint.get_failpoint_status("walAfterSync")[0] == "off"


@pytest.mark.parametrize("text", ["a", "a=b=c", "=off=x"])
def test_malformed_environment_variable_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="bad failpoint"):
        failpoint.init_from_gofail_env({"GOFAIL_FAILPOINTS": text})


@pytest.mark.realtime
@pytest.mark.parametrize(("term", "message"), [("panic", "{}"), ('panic("why")', "why")])
def test_panic_exits_like_a_go_panic(term: str, message: str) -> None:
    code = (
        "import os; from kvorum._common import failpoint; "
        "failpoint.init_from_gofail_env(os.environ)\n"
        f"try: failpoint.hit({FAILPOINT_NAME!r})\n"
        "finally: print('not reached')\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        env={"GOFAIL_FAILPOINTS": f"{FAILPOINT_NAME}={term}", "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
        timeout=HANG_SECONDS,
    )
    assert result.returncode == 2
    assert result.stdout == ""
    assert result.stderr.startswith(
        f"panic: failpoint panic: {message}\n\nfailpoint {FAILPOINT_NAME} reached:"
    )


def test_failpoint_names_match_etcd() -> None:
    """Kvorum's failpoint names must match etcd's exactly, including typos, because test harnesses
    refer to failpoints by name."""
    assert len(failpoint.NAMES) == 50
    assert json.loads(json.dumps(sorted(failpoint.NAMES))) == sorted(failpoint.NAMES)
    assert {"raftBeforeWALSaveSnaphot", "defragdbFail", "raftDropHeartbeat"} <= failpoint.NAMES
