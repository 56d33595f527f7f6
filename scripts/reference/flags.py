"""The server's flags. Each has its own heading, so that links and the site's search lead to it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from kvorum._member.config import value_types
from kvorum._member.config.feature_gates import FEATURE_GATES
from kvorum._member.config.flag_parser import IGNORED_FLAGS
from kvorum._member.config.server_config import all_settings, get_settings_by_flag
from kvorum._member.config.setting_spec import SettingSpec
from scripts.reference.common import format_list, to_markdown

LIST_TYPES: Final = (
    value_types.STRINGS,
    value_types.STRING_SET,
    value_types.HOSTS,
    value_types.ORIGINS,
)
"""The types of lists. Descriptions of URLs and feature gates already say that there are several."""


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
    if properties := ". ".join(_list_properties(setting)):
        yield properties + "."
    if setting.kind is value_types.GATES:
        yield "The gates and their defaults are:"
        yield _format_feature_gates()


def _link_flag(match: re.Match[str]) -> str:
    name = match[0].strip("`-")
    return f"[`--{name}`](#--{name})" if name in get_settings_by_flag() else match[0]


def _list_properties(setting: SettingSpec) -> Iterator[str]:
    """Yield what the description does not say. The default shows the type of a value."""
    if isinstance(setting.kind, value_types.ChoiceType):
        yield "Values: " + ", ".join(f"`{choice}`" for choice in setting.kind.choices)
    elif setting.kind in LIST_TYPES:
        yield "A list"
    if default := setting.effective or setting.kind.to_text(setting.default):
        yield f"Default: `{default}`"
    if not setting.is_flag:
        yield "Only in the configuration file"
    elif not setting.yaml_path:
        yield "Not in the configuration file"
    elif setting.yaml_path != setting.name:
        yield f"YAML: `{setting.yaml_path}`"


def _format_feature_gates() -> str:
    return format_list(
        f"`{gate.name}={str(gate.default).lower()}` ({gate.stage.lower()}): {gate.description}"
        for gate in FEATURE_GATES.values()
    )
