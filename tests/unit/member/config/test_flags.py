"""Check the default, environment variable, YAML key and value parsing of every etcd flag."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from kvorum._member.config import ConfigError, FlagError, ResolvedConfig, load_config
from kvorum._member.config.flag_parser import IGNORED_FLAGS, ParsedCommandLine
from kvorum._member.config.help_text import format_help
from kvorum._member.config.server_config import all_settings, get_settings_by_flag
from kvorum._member.config.setting_spec import flag_to_env_name

ETCD_FLAGS: list[dict[str, Any]] = json.loads(
    (Path(__file__).parent / "etcd_flags.json").read_text()
)
ETCD_FLAGS_BY_NAME = {row["name"]: row for row in ETCD_FLAGS}
NON_SETTING_FLAGS = {"config-file", "version"}

VALID_BY_TYPE = {
    "bool": "false",
    "int": "7",
    "int64": "-7",
    "uint": "7",
    "uint32": "7",
    "uint64": "7",
    "duration": "7s",
    "string": "seven",
    "string list": "b,a",
    "string set": "b,a",
    "url list": "http://127.0.0.1:7,http://10.0.0.1:7",
    "Name=bool list": "AllAlpha=true",
}
INVALID_BY_TYPE = {
    "bool": "maybe",
    "int": "1.5",
    "int64": "9223372036854775808",
    "uint": "-1",
    "uint32": "4294967296",
    "uint64": "seven",
    "duration": "7",
    "url list": "127.0.0.1:7",
    "Name=bool list": "NoSuchGate=true",
    "one of": "none-of-them",
}


def is_setting(row: dict[str, Any]) -> bool:
    return row["name"] not in NON_SETTING_FLAGS


DEFAULT_OVERRIDES = {"cors": ""}
"""Defaults that differ from etcd's. With etcd's default for ``cors``, any web page can read and
modify keys."""

SETTING_FLAGS = [row for row in ETCD_FLAGS if is_setting(row)]


@pytest.mark.parametrize("row", SETTING_FLAGS, ids=lambda row: row["name"])
def test_flag_declaration_matches_etcd(row: dict[str, Any]) -> None:
    setting = get_settings_by_flag()[row["name"]]
    # Where etcd uses 0 as a placeholder for the real default, Kvorum declares the real default.
    is_placeholder = setting.zero_is_default and row["default"] in ("", "0", "0s")
    default = DEFAULT_OVERRIDES.get(row["name"], row["default"])
    assert is_placeholder or setting.kind.to_text(setting.default) == default
    assert (setting.yaml_path or None) == row["yaml"]
    assert setting.section == row["section"]
    assert flag_to_env_name(setting.name) == row["env"]
    assert setting.text.endswith(".")
    assert f"\n  --{setting.name} '" in format_help()


KVORUM_ONLY_FLAGS = {
    "admin-password-file",
    "listen-admin-urls",
    "autopilot",
    "autopilot-min-history",
    "backup-full",
    "backup-keep",
    "backup-recipient",
    "backup-signing-key",
    "max-txn-read-bytes",
    "memory-budget-bytes",
    "backup-to",
    "self-check-interval",
    "ui",
}
"""Flags that etcd does not have."""


def test_no_unexpected_settings_are_declared() -> None:
    assert (
        get_settings_by_flag().keys() | NON_SETTING_FLAGS
        == ETCD_FLAGS_BY_NAME.keys() | KVORUM_ONLY_FLAGS
    )
    only_in_files = {setting.yaml_path for setting in all_settings() if not setting.is_flag}
    assert only_in_files == {
        "discovery-config.client.max-request-bytes",
        "discovery-config.client.max-recv-bytes",
        "discovery-config.client.secure.server-name",
        "discovery-config.client.auth.token",
        "client-transport-security.allowed-cn",
        "client-transport-security.skip-client-san-verification",
    }


VALID_BY_FLAG = {
    "log-level": "debug",
    "cors": "http://a.example:80",
    "initial-cluster-state": "existing",
    "discovery-fallback": "exit",
    "v2-deprecation": "gone",
}


@pytest.mark.parametrize("dashes", ["-", "--"])
@pytest.mark.parametrize("row", SETTING_FLAGS, ids=lambda row: row["name"])
def test_flag_accepts_valid_value(row: dict[str, Any], dashes: str) -> None:
    name = row["name"]
    text = VALID_BY_FLAG.get(name) or VALID_BY_TYPE[row["type"]]
    expected = get_settings_by_flag()[name].kind.parse(text)
    assert ParsedCommandLine([f"{dashes}{name}={text}"]).values == {name: expected}
    if row["type"] != "bool":
        assert ParsedCommandLine([f"{dashes}{name}", text]).values == {name: expected}


INVALID_BY_FLAG = {"log-level": "loud", "cors": "a.example"}


@pytest.mark.parametrize(
    "row",
    [row for row in ETCD_FLAGS if row["type"] in INVALID_BY_TYPE or row["name"] in INVALID_BY_FLAG],
    ids=lambda row: row["name"],
)
def test_flag_rejects_invalid_value(row: dict[str, Any]) -> None:
    name = row["name"]
    text = INVALID_BY_FLAG.get(name) or INVALID_BY_TYPE[row["type"]]
    with pytest.raises(FlagError, match="invalid") as caught:
        ParsedCommandLine([f"--{name}={text}"])
    assert f'"{text}"' in str(caught.value)
    assert f"-{name}: " in str(caught.value)
    if is_setting(row):
        with pytest.raises(ConfigError, match="invalid value"):
            load_config([], {row["env"]: text})


@pytest.mark.parametrize(
    ("args", "error"),
    [
        (["--nope"], "flag provided but not defined: -nope"),
        (["--data-dri=x"], "Did you mean --data-dir?"),
        (
            ["--experimental-corrupt-check-time=1s"],
            "This flag is no longer experimental. Use --corrupt-check-time",
        ),
        (["--experimental-initial-corrupt-check"], "--feature-gates=InitialCorruptCheck=true"),
        (["--discovery=http://x"], "flag provided but not defined: -discovery"),
        (["--name"], "flag needs an argument: -name"),
        (["---name"], "bad flag syntax: ---name"),
        (["--=x"], "bad flag syntax: --=x"),
    ],
)
def test_unknown_or_malformed_flag_is_rejected(args: list[str], error: str) -> None:
    with pytest.raises(FlagError) as caught:
        ParsedCommandLine(args)
    assert error in str(caught.value)


def test_bool_takes_its_value_only_after_an_equals_sign() -> None:
    command_line = ParsedCommandLine(["--pre-vote", "false"])
    assert command_line.values == {"pre-vote": True}
    assert command_line.remaining_args == ["false"]


@pytest.mark.parametrize(
    ("args", "rest"), [(["-"], ["-"]), (["--", "--name"], ["--name"]), (["a", "--x"], ["a", "--x"])]
)
def test_flags_end_at_first_positional_argument(args: list[str], rest: list[str]) -> None:
    assert ParsedCommandLine(args).remaining_args == rest


def test_positional_argument_is_rejected_even_with_version() -> None:
    with pytest.raises(ConfigError, match='"extra" is not a valid flag'):
        load_config(["--version", "extra"], {})


@pytest.mark.parametrize("name", sorted(IGNORED_FLAGS))
def test_obsolete_flags_are_ignored(name: str) -> None:
    assert ParsedCommandLine([f"--{name}", f"--{name}=3"]).values == {}
    assert isinstance(load_config([], {flag_to_env_var(name): "3"}), ResolvedConfig)


def flag_to_env_var(name: str) -> str:
    return "ETCD_" + name.upper().replace("-", "_")


@pytest.mark.parametrize("flag", ["-h", "--help", "-help"])
def test_help_flag_stops_parsing(flag: str) -> None:
    command_line = load_config(["--name=a", flag, "--nope"], {})
    assert not isinstance(command_line, ResolvedConfig)
    assert command_line.wants_help
