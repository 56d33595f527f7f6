"""The server's flags. Each has its own heading, so that links and the site's search lead to it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from kvorum.config import value_types
from kvorum.config.feature_gates import FEATURE_GATES
from kvorum.config.flag_parser import IGNORED_FLAGS
from kvorum.config.server_config import all_settings, get_settings_by_flag
from kvorum.config.setting_spec import SettingSpec, flag_to_env_name
from scripts.reference.common import format_table, to_markdown

TYPE_NAMES: Final = {
    value_types.STRING: "string",
    value_types.BOOL: "boolean",
    value_types.INT: "integer",
    value_types.UINT: "integer",
    value_types.UINT32: "integer",
    value_types.DURATION: "duration",
    value_types.URLS: "list of URLs",
    value_types.STRINGS: "list",
    value_types.STRING_SET: "list",
    value_types.HOSTS: "list",
    value_types.ORIGINS: "list",
    value_types.GATES: "list",
}


def render() -> Iterator[str]:
    for section, settings in groupby(all_settings(), key=lambda setting: setting.section):
        yield f"## {section.capitalize()}"
        for setting in settings:
            yield from _render_setting(setting)
    yield "## Ignored flags"
    names = ", ".join(f"`--{name}`" for name in sorted(IGNORED_FLAGS))
    yield f"As in etcd, these flags are accepted but have no effect: {names}."


def _render_setting(setting: SettingSpec) -> Iterator[str]:
    yield f"### `--{setting.name}`" if setting.is_flag else f"### `{setting.yaml_path}`"
    text = re.sub(r"`[^`]*`|\w+(-\w+)+", _link_flag, to_markdown(setting.text))
    yield f"**Deprecated.** {text}" if setting.deprecated else text
    yield " · ".join(_list_properties(setting))
    if setting.kind is value_types.GATES:
        yield _format_feature_gates()


def _link_flag(match: re.Match[str]) -> str:
    name = match[0].strip("`-")
    return f"[`--{name}`](#--{name})" if name in get_settings_by_flag() else match[0]


def _list_properties(setting: SettingSpec) -> Iterator[str]:
    if isinstance(setting.kind, value_types.ChoiceType):
        yield "**Values:** " + ", ".join(f"`{choice}`" for choice in setting.kind.choices)
    else:
        yield f"**Type:** {TYPE_NAMES[setting.kind]}"
    default = setting.effective or setting.kind.to_text(setting.default)
    yield f"**Default:** `{default}`" if default else "**Default:** empty"
    if not setting.is_flag:
        yield "Only in the configuration file"
        return
    yield f"**Variable:** `{flag_to_env_name(setting.name)}`"
    if not setting.yaml_path:
        yield "Not in the configuration file"
    elif setting.yaml_path != setting.name:
        yield f"**YAML key:** `{setting.yaml_path}`"


def _format_feature_gates() -> str:
    rows = (
        (f"`{gate.name}`", gate.stage.lower(), str(gate.default).lower(), gate.description)
        for gate in FEATURE_GATES.values()
    )
    return format_table(("gate", "stage", "default", "effect"), rows)
