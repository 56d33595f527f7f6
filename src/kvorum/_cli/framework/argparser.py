"""Commands and flags as data, and a parser that reads command lines like etcd's tools.

They use Go's cobra and pflag, and scripts rely on their rules:

- The name of a command can be shortened, as long as only one command starts with it.
- Flags can be anywhere before ``--``, even before the command.
- The word after a flag is its value, even if it looks like a flag. For booleans, only
  ``--name=value`` is accepted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvorum._cli.framework.errors import CommandError, UsageError


class FlagType(NamedTuple):
    """The type of a flag's value. ``parse`` raises ValueError with Go's error message."""

    type_name: str
    """The name of the type in help texts."""
    zero_value: Any
    parse: Callable[[str], Any]


def _parse_bool(text: str) -> bool:
    from kvorum._common.gocompat.numbers import parse_bool

    try:
        return parse_bool(text)
    except ValueError:
        raise ValueError(f'strconv.ParseBool: parsing "{text}": invalid syntax') from None


def _make_int_parser(function: str, low: int, high: int) -> Callable[[str], int]:
    def parse_in_range(text: str) -> int:
        from kvorum._common.gocompat.numbers import parse_int

        try:
            return parse_int(text, low, high)
        except ValueError as error:
            reason = "value out of range" if "out of range" in str(error) else "invalid syntax"
            raise ValueError(f'strconv.{function}: parsing "{text}": {reason}') from None

    return parse_in_range


def _parse_duration(text: str) -> float:
    from kvorum._common.gocompat import durations

    try:
        return durations.parse_duration(text) / durations.SECOND
    except ValueError as error:
        raise ValueError(f"time: {error}") from None


STRING: Final = FlagType("string", "", str)
BOOL: Final = FlagType("", False, _parse_bool)
INT: Final = FlagType("int", 0, _make_int_parser("ParseInt", -(1 << 63), (1 << 63) - 1))
UINT: Final = FlagType("uint", 0, _make_int_parser("ParseUint", 0, (1 << 64) - 1))
DURATION: Final = FlagType("duration", 0.0, _parse_duration)
"""A duration in seconds. On the command line, it has Go's notation."""
STRINGS: Final = FlagType("strings", (), lambda text: text.split(",") if text else [])
"""Strings separated by commas. If the flag is repeated, its values are combined."""


class Flag(NamedTuple):
    """A flag. ``name`` does not include the dashes, ``short`` is a single letter, and
    ``description`` is one line for the help text. Shells complete the value with ``choices``; other
    values may be valid, too."""

    name: str
    kind: FlagType
    description: str
    default: Any = None
    """None means the type's ``zero_value``."""
    short: str = ""
    required: bool = False
    choices: Iterable[str] = ()

    @property
    def effective_default(self) -> Any:
        """The value if the flag is not given."""
        return self.kind.zero_value if self.default is None else self.default

    def parse_value(self, text: str) -> Any:
        """Parse the text of a value. Raises UsageError."""
        try:
            return self.kind.parse(text)
        except ValueError as error:
            label = f"-{self.short}, --{self.name}" if self.short else f"--{self.name}"
            raise UsageError(f'invalid argument "{text}" for "{label}" flag: {error}') from None


HELP_FLAG: Final = Flag("help", BOOL, "show this help text", short="h")
"""A flag that every command has."""


class Command:
    """A command, or a group of commands if it has no ``run``.

    ``usage`` is the name, followed by the positional arguments. ``run`` is ``module:function``; a
    module that starts with a dot is in this package. The function receives an `Invocation` and
    returns the exit code. All subcommands inherit the ``shared_flags``. ``complete`` is another
    ``module:function``, which shells use: it receives an `Invocation` whose last argument is
    incomplete, and returns the possible completions.
    """

    def __init__(
        self,
        usage: str,
        description: str,
        run: str = "",
        *flags: Flag,
        shared_flags: Iterable[Flag] = (),
        commands: Iterable[Command] = (),
        complete: str = "",
    ) -> None:
        self.name, _, self.args_usage = usage.partition(" ")
        self.description = description
        self.run = run
        self.flags = flags
        self.shared_flags = tuple(shared_flags)
        self.commands = tuple(commands)
        self.complete = complete
        self.section = ""
        """The heading under which the help text lists the command."""

    def find_subcommand(self, name: str) -> Command | None:
        """Return the subcommand with this name, or the only one whose name starts with it."""
        matches = []
        for command in self.commands:
            if command.name == name:
                return command
            if command.name.startswith(name):
                matches.append(command)
        return matches[0] if len(matches) == 1 else None


def set_help_section(section: str, *commands: Command) -> tuple[Command, ...]:
    """Set the heading under which the help text lists these commands."""
    for command in commands:
        command.section = section
    return commands


class Invocation:
    """A parsed command line. ``invocation["flag-name"]`` is the value of a flag, or its default.

    ``path`` leads from the tool to the command; ``args`` are the positional arguments;
    ``explicit_flags`` contains the values of the flags on the command line. ``trailing_count`` is
    the number of arguments after ``--``, or -1 if there is no ``--``.
    """

    __slots__ = ("args", "explicit_flags", "path", "trailing_count")

    def __init__(
        self,
        path: list[Command],
        args: list[str],
        explicit_flags: dict[str, Any],
        trailing_count: int = -1,
    ) -> None:
        self.path = path
        self.args = args
        self.explicit_flags = explicit_flags
        self.trailing_count = trailing_count

    @property
    def command(self) -> Command:
        return self.path[-1]

    def __getitem__(self, name: str) -> Any:
        if name in self.explicit_flags:
            return self.explicit_flags[name]
        return next(
            flag.effective_default for flag in collect_flags(self.path) if flag.name == name
        )


def collect_flags(path: list[Command]) -> list[Flag]:
    """Return all flags of the last command in ``path``."""
    return [
        HELP_FLAG,
        *path[-1].flags,
        *(flag for command in path for flag in command.shared_flags),
    ]


def parse_command_line(tool: Command, args: list[str]) -> Invocation:
    """Find the command and parse its flags. The caller must check whether required flags are
    missing (`find_missing_flags`), because environment variables may set them. Raises UsageError,
    with the path of the command, and `CommandError` for an unknown command."""
    path, rest = find_command(tool, args)
    try:
        positionals, explicit_flags, trailing_count = parse_flags(collect_flags(path), rest)
    except UsageError as error:
        error.path = path
        raise
    if len(path) == 1 and positionals and not tool.run:
        raise CommandError(_format_unknown_command(tool, positionals[0]))
    return Invocation(path, positionals, explicit_flags, trailing_count)


def find_missing_flags(invocation: Invocation) -> list[str]:
    """Return the names of required flags that were not given."""
    return [
        flag.name
        for flag in invocation.command.flags
        if flag.required and flag.name not in invocation.explicit_flags
    ]


def find_command(tool: Command, args: list[str]) -> tuple[list[Command], list[str]]:
    """Return the path of the command in ``args``, and the other arguments."""
    path = [tool]
    while path[-1].commands:
        index = _find_first_positional(args, index_flags(collect_flags(path)))
        command = path[-1].find_subcommand(args[index]) if index >= 0 else None
        if command is None:
            break
        path.append(command)
        args = args[:index] + args[index + 1 :]
    return path, args


def _find_first_positional(args: list[str], flags: dict[str, Flag]) -> int:
    """Return the index of the first argument that is neither a flag nor a flag's value; -1 if there
    is none. An unknown flag may belong to a command that follows, and is assumed to have a
    value."""
    is_value = False
    for index, arg in enumerate(args):
        if is_value:
            is_value = False
        elif arg == "--":
            break
        elif arg.startswith("-"):
            flag = flags.get(arg)
            has_no_value = "=" not in arg and (arg.startswith("--") or len(arg) == 2)
            is_value = has_no_value and (flag is None or flag.kind is not BOOL)
        elif arg:
            return index
    return -1


def parse_flags(flags: list[Flag], args: list[str]) -> tuple[list[str], dict[str, Any], int]:
    """Return the contents of an `Invocation`, except for its path: the positional arguments, the
    values of the flags by name, and the number of words after ``--``. Raises UsageError.

    argparse is not used because it guesses from a word's first character whether the word is a
    flag's value, and because it takes 10 ms to load.
    """
    flag_index = index_flags(flags)
    positionals: list[str] = []
    explicit_flags: dict[str, Any] = {}
    rest = iter(args)
    for arg in rest:
        if arg == "--":
            trailing = list(rest)
            return positionals + trailing, explicit_flags, len(trailing)
        # A single dash is an argument, which means standard input.
        if len(arg) < 2 or arg[0] != "-":
            positionals.append(arg)
        elif arg[1] == "-":
            name, equals, text = arg.partition("=")
            flag = flag_index.get(name)
            if flag is None:
                raise UsageError(f"unknown flag: {name}")
            _set_flag(
                explicit_flags, flag, text if equals else _consume_flag_value(flag, rest, arg)
            )
        else:
            _parse_short_flags(flag_index, arg, rest, explicit_flags)
    return positionals, explicit_flags, -1


def _parse_short_flags(
    flag_index: dict[str, Flag], arg: str, rest: Iterator[str], explicit_flags: dict[str, Any]
) -> None:
    """Parse flags of one letter. Several can be combined, but only the last one can have a
    value."""
    for index in range(1, len(arg)):
        flag = flag_index.get(f"-{arg[index]}")
        if flag is None:
            raise UsageError(f"unknown shorthand flag: '{arg[index]}' in {arg[0]}{arg[index:]}")
        remainder = arg[index + 1 :]
        if remainder.startswith("="):
            _set_flag(explicit_flags, flag, remainder[1:])
            return
        if remainder and flag.kind is not BOOL:
            _set_flag(explicit_flags, flag, remainder)
            return
        _set_flag(
            explicit_flags,
            flag,
            _consume_flag_value(flag, rest, f"'{arg[index]}' in {arg[0]}{arg[index:]}"),
        )


def _consume_flag_value(flag: Flag, rest: Iterator[str], label: str) -> str:
    """Return the value that follows a flag. Booleans do not need one."""
    if flag.kind is BOOL:
        return "true"
    for text in rest:
        return text
    raise UsageError(f"flag needs an argument: {label}")


def _set_flag(explicit_flags: dict[str, Any], flag: Flag, text: str) -> None:
    value = flag.parse_value(text)
    if flag.kind is STRINGS and flag.name in explicit_flags:
        value = explicit_flags[flag.name] + value
    explicit_flags[flag.name] = value


def index_flags(flags: list[Flag]) -> dict[str, Flag]:
    """Return the flags by their spelling: ``--name``, and also ``-n`` if they have a letter."""
    index = {f"--{flag.name}": flag for flag in flags}
    index.update((f"-{flag.short}", flag) for flag in flags if flag.short)
    return index


def _format_unknown_command(tool: Command, word: str) -> str:
    # Imported here because only errors need it.
    from difflib import get_close_matches

    text = f'unknown command "{word}" for "{tool.name}"'
    names = [command.name for command in tool.commands]
    suggestions = [name for name in names if name.startswith(word)] or get_close_matches(
        word, names
    )
    if suggestions:
        text += "\n\nDid you mean this?\n" + "".join(f"\t{name}\n" for name in suggestions)
    return f"{text}\nRun '{tool.name} --help' for usage."
