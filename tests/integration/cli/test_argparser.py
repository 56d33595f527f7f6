"""Tests that command lines are parsed the same way as in etcdctl and etcdutl."""

from __future__ import annotations

import pytest

from kvorum._cli.framework.argparser import (
    BOOL,
    DURATION,
    INT,
    STRING,
    STRINGS,
    Command,
    Flag,
    Invocation,
    parse_command_line,
)
from kvorum._cli.framework.env_flags import apply_env_flags
from kvorum._cli.framework.errors import CommandError, UsageError

GET_COMMAND = Command(
    "get",
    "get keys",
    "x:y",
    Flag("limit", INT, "n"),
    Flag("prefix", BOOL, "p"),
    Flag("order", STRING, "o"),
)
ROOT_COMMAND = Command(
    "tool",
    "a tool",
    shared_flags=[
        Flag("write-out", STRING, "w", short="w", default="simple"),
        Flag("endpoints", STRINGS, "e", default=["a:1"]),
        Flag("timeout", DURATION, "t", default=5.0),
        Flag("hex", BOOL, "h"),
    ],
    commands=[
        GET_COMMAND,
        Command("snapshot", "s", commands=[Command("save", "s", "x:y")]),
        Command("status", "s", "x:y"),
    ],
)


def parse_line(line: str) -> Invocation:
    return parse_command_line(ROOT_COMMAND, line.split(" "))


@pytest.mark.parametrize(
    ("line", "args", "flags"),
    [
        ("get a b", ["a", "b"], {}),
        ("get a --limit 3 b", ["a", "b"], {"limit": 3}),
        ("get --limit=-0x10 a", ["a"], {"limit": -16}),
        ("get --limit -3 a", ["a"], {"limit": -3}),
        ("get --order --prefix a", ["a"], {"order": "--prefix"}),
        ("get --prefix a", ["a"], {"prefix": True}),
        ("get --prefix=false a", ["a"], {"prefix": False}),
        ("get a -- --prefix -- b", ["a", "--prefix", "--", "b"], {}),
        ("get a -", ["a", "-"], {}),
        ("-w json get a", ["a"], {"write-out": "json"}),
        ("get a -wjson", ["a"], {"write-out": "json"}),
        ("get -w=json a", ["a"], {"write-out": "json"}),
        ("--hex get a", ["a"], {"hex": True}),
        ("--limit 3 get a", ["a"], {"limit": 3}),
        ("get --order= a", ["a"], {"order": ""}),
        ("get --limit 1 --limit 2", [], {"limit": 2}),
        ("--endpoints a,b get --endpoints c", [], {"endpoints": ["a", "b", "c"]}),
        ("get --timeout 1m0.5s", [], {"timeout": 60.5}),
        ("ge a", ["a"], {}),
    ],
)
def test_flags_can_appear_anywhere(line: str, args: list[str], flags: dict[str, object]) -> None:
    invocation = parse_line(line)
    assert invocation.command is GET_COMMAND
    assert (invocation.args, invocation.explicit_flags) == (args, flags)


def test_omitted_flags_have_default_values() -> None:
    invocation = parse_line("get a --limit 3")
    assert (invocation["limit"], invocation["write-out"], invocation["prefix"]) == (
        3,
        "simple",
        False,
    )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("get --bogus=1 a", "unknown flag: --bogus"),
        ("get --pre a", "unknown flag: --pre"),
        ("get -x", "unknown shorthand flag: 'x' in -x"),
        ("get a -5", "unknown shorthand flag: '5' in -5"),
        ("get --limit", "flag needs an argument: --limit"),
        ("get -w", "flag needs an argument: 'w' in -w"),
        (
            "get --limit x",
            'invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x":'
            " invalid syntax",
        ),
        (
            "get --limit 99999999999999999999",
            'invalid argument "99999999999999999999" for "--limit" flag: strconv.ParseInt: '
            'parsing "99999999999999999999": value out of range',
        ),
        (
            "get --prefix=x",
            'invalid argument "x" for "--prefix" flag: strconv.ParseBool: parsing "x":'
            " invalid syntax",
        ),
        (
            "get --timeout x",
            'invalid argument "x" for "--timeout" flag: time: invalid duration "x"',
        ),
    ],
)
def test_invalid_flags_get_same_errors_as_in_etcdctl(line: str, message: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse_line(line)
    assert str(raised.value) == message
    assert raised.value.path == [ROOT_COMMAND, GET_COMMAND]
    assert raised.value.code == 1


def test_ambiguous_command_prefix_is_rejected() -> None:
    assert [part.name for part in parse_line("sn sa").path] == ["tool", "snapshot", "save"]
    with pytest.raises(CommandError, match='unknown command "s" for "tool"'):
        parse_line("s")


def test_environment_variables_set_global_flags(capsys: pytest.CaptureFixture[str]) -> None:
    invocation = parse_line("get --hex a")
    environ = {"ENDPOINTS": "b,c", "WRITE_OUT": "", "LIMIT": "3", "API": "3"}
    apply_env_flags(invocation, {"OTHER": "x", **{f"ETCDCTL_{k}": v for k, v in environ.items()}})
    assert invocation.explicit_flags == {"hex": True, "endpoints": ["b", "c"]}
    assert capsys.readouterr().err == "Warning: unrecognized environment variable ETCDCTL_LIMIT=3\n"
