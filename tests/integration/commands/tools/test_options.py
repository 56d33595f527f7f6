"""The command line as etcd's tools read it."""

from __future__ import annotations

import pytest

from kvorum.commands.tools.environ import add_environment
from kvorum.commands.tools.errors import Failure, UsageError
from kvorum.commands.tools.options import (
    BOOL,
    DURATION,
    INT,
    STRING,
    STRINGS,
    Command,
    Flag,
    Invocation,
    parse,
)

GET = Command(
    "get",
    "get keys",
    "x:y",
    Flag("limit", INT, "n"),
    Flag("prefix", BOOL, "p"),
    Flag("order", STRING, "o"),
)
TOOL = Command(
    "tool",
    "a tool",
    shared=[
        Flag("write-out", STRING, "w", short="w", default="simple"),
        Flag("endpoints", STRINGS, "e", default=["a:1"]),
        Flag("timeout", DURATION, "t", default=5.0),
        Flag("hex", BOOL, "h"),
    ],
    commands=[
        GET,
        Command("snapshot", "s", commands=[Command("save", "s", "x:y")]),
        Command("status", "s", "x:y"),
    ],
)


def call(line: str) -> Invocation:
    return parse(TOOL, line.split(" "))


@pytest.mark.parametrize(
    ("line", "words", "given"),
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
def test_flags_may_stand_anywhere(line: str, words: list[str], given: dict[str, object]) -> None:
    found = call(line)
    assert found.command is GET
    assert (found.words, found.given) == (words, given)


def test_flags_that_are_not_given_have_their_defaults() -> None:
    found = call("get a --limit 3")
    assert (found["limit"], found["write-out"], found["prefix"]) == (3, "simple", False)


@pytest.mark.parametrize(
    ("line", "text"),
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
def test_bad_flags_are_refused_in_the_same_words(line: str, text: str) -> None:
    with pytest.raises(UsageError) as raised:
        call(line)
    assert str(raised.value) == text
    assert raised.value.path == [TOOL, GET]
    assert raised.value.code == 1


def test_a_name_that_may_mean_two_commands_means_none() -> None:
    assert [part.name for part in call("sn sa").path] == ["tool", "snapshot", "save"]
    with pytest.raises(Failure, match='unknown command "s" for "tool"'):
        call("s")


def test_variables_stand_in_for_flags(capsys: pytest.CaptureFixture[str]) -> None:
    found = call("get --hex a")
    environ = {"ENDPOINTS": "b,c", "WRITE_OUT": "", "LIMIT": "3", "API": "3"}
    add_environment(found, {"OTHER": "x", **{f"ETCDCTL_{k}": v for k, v in environ.items()}})
    assert found.given == {"hex": True, "endpoints": ["b", "c"]}
    assert capsys.readouterr().err == "Warning: unrecognized environment variable ETCDCTL_LIMIT=3\n"
