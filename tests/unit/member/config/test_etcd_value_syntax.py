"""Tests that Kvorum and etcd 3.7 agree on which setting values are syntactically valid."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
import yaml

from harness.prerequisites import require_prerequisite
from kvorum._member.config import ConfigError, FlagError, load_config

NUMBERS: Final = (
    "0 1 -1 +5 010 08 0x10 0X1F 0x 0b101 0b2 0o17 1_000 _1 1__0 1_ 1e3 1.0 1,000 -0 --5 ٣"
    " 4294967295 4294967296 9223372036854775808 18446744073709551615 18446744073709551616"
)
BOOLEANS: Final = "1 0 t F TRUE tRUE False yes on 2"
DURATIONS: Final = (
    "0 +0 - 1 0s 1.5s -1s +1s .5s 1.s .s 1h2m3s 1h-2m 1S 1us 1µs 1μs 1d s 1m1 1h1h 1e3s 1..5s 1٣s"
    " 2562047h 2562048h 9223372036854775807ns 9223372036854775808ns"
)
URLS: Final = (
    "http://127.0.0.1:1 http://127.0.0.1 http://127.0.0.1: http://127.0.0.1:1/ http://127.0.0.1:http"
    " http://127.0.0.1:+1 http://127.0.0.1:01 HTTP://a:1 https://a:1 ftp://a:1 //a:1 http:a:1 a:1 a"
    " http://[::1]:1 http://[::1] http://::1:1 http://[1.2.3.4]:1 http://[::1%25lo]:1 http://[::1%lo]:1"
    " http://:1 http://a_b:1 http://ä:1 http://a:1:2 http://%31:1 http://a%20b:1 http://a|b:1"
    " unix://a unix:///a unix:a unixs://a:1 http://a:1,http://b:1 http://a:1,"
)
FLAG_VALUES: Final = {
    "snapshot-count": [*NUMBERS.split(), "", " 5", "5 "],
    "quota-backend-bytes": [*NUMBERS.split(), ""],
    "max-concurrent-streams": [*NUMBERS.split(), ""],
    "pre-vote": [*BOOLEANS.split(), "", " true"],
    "corrupt-check-time": [*DURATIONS.split(), "", "1 s", "1s "],
    "listen-peer-urls": [
        *URLS.split(),
        "",
        "http://a b:1",
        " http://a:1 ",
        "http://a:1, http://b:1",
    ],
    "initial-cluster-state": ["new", "existing", "New", "old", ""],
    "feature-gates": [
        "AllAlpha=true",
        "AllAlpha=t",
        "AllAlpha",
        "allalpha=true",
        " AllAlpha = true ",
        "",
    ],
}
"""Sample values for one flag of each type. Values that Kvorum deliberately rejects are covered by
`test_invalid_urls_are_rejected` instead."""

YAML_PREFIXES: Final = (
    "snapshot-count: ",
    "pre-vote: ",
    "corrupt-check-time: ",
    "initial-cluster-token: x",
    "log-outputs: ",
    "x: ",
)
YAML_VALUES: Final = [
    "5",
    "'5'",
    "5.0",
    "-5",
    "0o17",
    "0b11",
    "1_000",
    "1e3",
    "true",
    "yes",
    "N",
    "~",
    "[]",
    "[a, b]",
    "[a b, c]",
    "[,a]",
    "{}",
    "{a}",
    "{a b: c}",
    "a: b",
    "- a",
    "%a",
    "@a",
    "`a`",
    "!a b",
    "!!int '5'",
    "!!str 5",
    "!c {a: [1]}",
    "*a",
    "&a 5",
    "'a' b",
    '"\\x41"',
    "1000 # c",
    "1000\t",
    "\t1000",
    "<<",
]
CONFIG_FILES: Final = [
    *(line + value for line in YAML_PREFIXES for value in YAML_VALUES),
    *("name: a\n---\n", "name: a\n---\nname: b", "name: a\n---\n[", "---\n---\nname: a"),
    *(
        "name: a\nname: b",
        "NAME: a",
        "name:a",
        "name : a",
        "? name\n: a",
        "\tname: a",
        "name: a\r\n",
    ),
]
UNBINDABLE_URL_SETTING: Final = "listen-peer-urls: http://203.0.113.1:1\n"
"""A setting that makes etcd exit with a bind error once it has accepted the configuration file. The
address is reserved (RFC 5737), so no machine has it."""


def is_accepted_by_kvorum(*args: str) -> bool:
    try:
        load_config(list(args), {})
    except (ConfigError, FlagError):
        return False
    return True


@pytest.mark.etcd
@pytest.mark.parametrize("flag", FLAG_VALUES)
def test_kvorum_accepts_the_same_flag_values_as_etcd(flag: str, etcd37_binary: Path) -> None:
    def is_accepted_by_etcd(arg: str) -> bool:
        command = [etcd37_binary, arg, "--version"]  # flags are read before the version is printed
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    args = [f"--{flag}={text}" for text in FLAG_VALUES[flag]]
    with ThreadPoolExecutor(2) as pool:
        expected = dict(zip(args, pool.map(is_accepted_by_etcd, args), strict=True))
    assert {arg: is_accepted_by_kvorum(arg, "--version") for arg in args} == expected


@pytest.mark.etcd
def test_kvorum_accepts_every_config_file_that_etcd_accepts(
    etcd37_binary: Path, tmp_path: Path
) -> None:
    """Kvorum is allowed to be more lenient than etcd. For example, it accepts a bare number where
    etcd requires a quoted string."""
    require_prerequisite(yaml.__with_libyaml__, "PyYAML was built without libyaml")

    def is_accepted_by_etcd(path: Path) -> bool:
        command = [etcd37_binary, f"--config-file={path}"]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return "cannot assign requested address" in result.stderr + result.stdout

    paths = [tmp_path / f"{number}.yaml" for number in range(len(CONFIG_FILES))]
    for path, text in zip(paths, CONFIG_FILES, strict=True):
        path.write_text(UNBINDABLE_URL_SETTING + text)
    with ThreadPoolExecutor(2) as pool:
        expected = list(pool.map(is_accepted_by_etcd, paths))
    assert sum(expected) > len(CONFIG_FILES) / 3, "etcd exited for an unexpected reason"
    rejected = [
        text
        for text, path, is_valid in zip(CONFIG_FILES, paths, expected, strict=True)
        if is_valid and not is_accepted_by_kvorum(f"--config-file={path}")
    ]
    assert rejected == []
