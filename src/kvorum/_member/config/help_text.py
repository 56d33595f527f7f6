"""Writes the texts of ``kvorum help`` and ``kvorum --help``."""

from __future__ import annotations

import textwrap
from typing import Final

from kvorum._member.config.feature_gates import FEATURE_GATES
from kvorum._member.config.server_config import all_settings
from kvorum._member.config.setting_spec import SettingSpec

SHORT_HELP: Final = """\
Kvorum is a distributed key-value store that is compatible with etcd.

Usage:
  kvorum [flags]             Start a member, by default on localhost:2379
  kvorum up [--join TOKEN]   Create or join a secure cluster
  kvorum service install     Run this machine's member under systemd
  kvorum gateway start       Forward TCP connections to a cluster
  kvorum grpc-proxy start    Serve a cluster's API, and merge requests
  kvorum --version           Print the version

Common flags:
  --name NAME                    Name of this member
  --data-dir DIR                 Where to store the data
  --listen-client-urls URLS      Where to listen for clients
  --advertise-client-urls URLS   Where clients can reach this member
  --config-file FILE             Read all settings from a YAML file instead

Each member serves a dashboard, by default at http://localhost:2379/ui/.
Use kvorumctl to read and write keys, and kvorumutl to work on data files.

Run `kvorum --help` for all flags, or `kvorum help COMMAND` for a command.
"""

USAGE: Final = """\
Usage:

  kvorum up [--join <token>]
    Create or join a secure cluster with one command. See `kvorum up --help`.

  kvorum [flags]
    Start a member with the settings below.

  kvorum --config-file <path>
    Start a member with the settings from a YAML file. All other flags and environment variables
    are ignored. In the file, durations are integers in nanoseconds, such as 600000000000 for 10m.

  kvorum service install
    Run this machine's member under systemd. See `kvorum service --help`.

  kvorum gateway start | kvorum grpc-proxy start
    Forward connections to a cluster, or serve its API and merge requests. Add --help for the flags.

  kvorum --version
    Print the version and exit.

  kvorum -h | --help
    Print this help and exit. `kvorum help` prints a short version.

Each flag can also be set as an environment variable: ETCD_SOME_FLAG sets --some-flag.
"""

UNSAFE_WARNING: Final = """\
Be careful with unsafe features: they can lose data and break the consistency of the cluster.
"""


def format_help() -> str:
    lines = [USAGE]
    section = ""
    for setting in all_settings():
        if not setting.is_flag:
            continue
        if setting.section != section:
            section = setting.section
            lines.append(f"\n{section}:")
        lines.extend(_format_setting_help(setting))
    return "\n".join([*lines, "", UNSAFE_WARNING])


def _format_setting_help(setting: SettingSpec) -> list[str]:
    default = setting.effective or setting.kind.to_text(setting.default)
    text = setting.text + (" Deprecated." if setting.deprecated else "")
    lines = [f"  --{setting.name} '{default}'"]
    # Do not split the names of flags at their hyphens, so that users can search for them.
    lines += textwrap.wrap(
        text, 96, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False
    )
    if setting.name == "feature-gates":
        for gate in sorted(FEATURE_GATES.values()):
            lines.append(f"    {gate.name} ({gate.stage}, {str(gate.default).lower()} by default):")
            lines.append(f"      {gate.description}")
    return lines
