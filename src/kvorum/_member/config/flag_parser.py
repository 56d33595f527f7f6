"""Parses the command line like Go's flag package, which etcd uses.

A flag starts with one or two dashes. Its value follows as ``--name=value`` or ``--name value``; for
a boolean, only ``--name=value`` is accepted. If a flag is repeated, the last one counts. The flags
end at ``--``, or at the first argument that is not a flag.
"""

from __future__ import annotations

from typing import Any, Final

from kvorum._common.gocompat.numbers import parse_bool
from kvorum._member.config.errors import FlagError
from kvorum._member.config.server_config import get_settings_by_flag
from kvorum._member.config.setting_spec import SettingSpec

IGNORED_FLAGS: Final = frozenset(
    {
        "cluster-active-size",
        "cluster-remove-delay",
        "cluster-sync-interval",
        "config",
        "force",
        "max-result-buffer",
        "max-retry-attempts",
        "peer-election-timeout",
        "peer-heartbeat-interval",
        "retry-interval",
        "snapshot",
        "test.coverprofile",
        "test.outputdir",
        "v",
        "vv",
    }
)
"""Flags of old releases, which are accepted and ignored, as in etcd. Their values can only follow
after ``=``."""

_GATES_BY_LEGACY_FLAG: Final = {
    "experimental-compact-hash-check-enabled": "CompactHashCheck",
    "experimental-initial-corrupt-check": "InitialCorruptCheck",
    "experimental-enable-lease-checkpoint": "LeaseCheckpoint",
    "experimental-enable-lease-checkpoint-persist": "LeaseCheckpointPersist",
    "experimental-stop-grpc-service-on-defrag": "StopGRPCServiceOnDefrag",
    "experimental-txn-mode-write-with-shared-buffer": "TxnModeWriteWithSharedBuffer",
}
"""Flags of older releases that have become feature gates, with the names of the gates."""


class ParsedCommandLine:
    """A parsed command line. ``values`` maps the names of flags, including config-file, to their
    values; ``remaining_args`` contains the arguments after the flags."""

    def __init__(self, args: list[str]) -> None:
        """``args`` does not include the program's name. Raises FlagError for the first invalid
        flag."""
        self.values: dict[str, Any] = {}
        self.remaining_args = list(args)
        self.wants_help = self.wants_version = False
        while self._parse_next_flag():
            pass

    def _parse_next_flag(self) -> bool:
        """Read one flag. Return False if there are no more."""
        # As in Go, a single dash is an argument, not a flag.
        if (
            not self.remaining_args
            or len(self.remaining_args[0]) < 2
            or self.remaining_args[0][0] != "-"
        ):
            return False
        arg = self.remaining_args.pop(0)
        if arg == "--":
            return False
        name, equals, value = arg.removeprefix("-").removeprefix("-").partition("=")
        # Such as ``---name`` and ``--=value``.
        if not name or name[0] == "-":
            raise FlagError(f"bad flag syntax: {arg}")
        if name in ("h", "help"):
            self.wants_help = True
            return False
        self._set_flag(name, value if equals else None)
        return True

    def _set_flag(self, name: str, value: str | None) -> None:
        if name in IGNORED_FLAGS:
            return
        if name == "version":
            self.wants_version = parse_flag_bool(name, value)
        elif name == "config-file":
            self.values[name] = self._consume_flag_value(name, value)
        else:
            setting = get_settings_by_flag().get(name)
            if setting is None:
                raise FlagError(format_unknown_flag_error(name))
            self.values[name] = self._parse_flag_value(setting, value)

    def _parse_flag_value(self, setting: SettingSpec, value: str | None) -> Any:
        if setting.kind.is_bool:
            return parse_flag_bool(setting.name, value)
        text = self._consume_flag_value(setting.name, value)
        try:
            return setting.kind.parse(text)
        except ValueError as error:
            raise FlagError(f'invalid value "{text}" for flag -{setting.name}: {error}') from None

    def _consume_flag_value(self, name: str, value: str | None) -> str:
        """Return the value of a flag: the text after ``=``, or else the next argument."""
        if value is not None:
            return value
        if not self.remaining_args:
            raise FlagError(f"flag needs an argument: -{name}")
        return self.remaining_args.pop(0)


def parse_flag_bool(name: str, value: str | None) -> bool:
    """Return the value of a boolean flag; True if it has none. Raises FlagError."""
    try:
        return value is None or parse_bool(value)
    except ValueError as error:
        raise FlagError(f'invalid boolean value "{value}" for -{name}: {error}') from None


def format_unknown_flag_error(name: str) -> str:
    """Return the error for an unknown flag: etcd's text, followed by the flag that was probably
    meant."""
    text = f"flag provided but not defined: -{name}"
    gate = _GATES_BY_LEGACY_FLAG.get(name)
    if gate:
        return f"{text}\nThis flag is now a feature gate. Use --feature-gates={gate}=true"
    stable_name = name.removeprefix("experimental-")
    if stable_name != name and stable_name in get_settings_by_flag():
        return f"{text}\nThis flag is no longer experimental. Use --{stable_name}"
    # Imported here because this takes 3 ms, and only errors need it.
    from difflib import get_close_matches

    matches = get_close_matches(
        name, [*get_settings_by_flag(), "config-file", "version"], n=1, cutoff=0.6
    )
    return f"{text}\nDid you mean --{matches[0]}?" if matches else text
