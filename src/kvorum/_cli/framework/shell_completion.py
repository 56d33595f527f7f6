"""Shell completion: ``completion SHELL`` prints a script for the shell's configuration.

With this script, the shell runs ``TOOL __complete WORD...`` with the words of the line up to the
cursor. The output has one line for each completion of the last word: the whole word, a tab, and its
description. If there are no completions, the shell completes file names.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum._cli.framework.argparser import (
    BOOL,
    Command,
    Flag,
    Invocation,
    collect_flags,
    find_command,
    index_flags,
    parse_flags,
)
from kvorum._cli.framework.errors import CommandError, UsageError
from kvorum._cli.framework.runner import import_function

_BASH_SCRIPT: Final = """\
# Bash completion for TOOL: source <(TOOL completion bash)
_TOOL() {
    local line word typed
    read -ra typed <<< "${COMP_LINE:0:COMP_POINT}"
    [[ ${COMP_LINE:COMP_POINT-1:1} == ' ' ]] && typed+=('')
    # Bash also splits words at = and at colons, so the text before them is already on the line.
    local before=${typed[-1]%"${COMP_WORDS[COMP_CWORD]}"}
    COMPREPLY=()
    while IFS= read -r line; do
        printf -v word %q "${line%%$'\\t'*}"
        COMPREPLY+=("${word#"$before"}")
    done < <(TOOL __complete "${typed[@]:1}" 2>/dev/null)
    [[ ${COMPREPLY[*]} == *[=/] ]] && compopt -o nospace
}
complete -o default -F _TOOL TOOL
"""

_ZSH_SCRIPT: Final = """\
#compdef TOOL
# Zsh completion for TOOL: source <(TOOL completion zsh), after compinit
_TOOL() {
    local line
    local -a found
    while IFS= read -r line; do
        found+=("${${line%%$'\\t'*}//:/\\\\:}:${line#*$'\\t'}")
    done < <(TOOL __complete "${(@Q)words[2,CURRENT]}" 2>/dev/null)
    if (( $#found )); then _describe TOOL found; else _files; fi
}
compdef _TOOL TOOL
"""

_FISH_SCRIPT: Final = """\
# Fish completion for TOOL: TOOL completion fish | source
function __TOOL_words
    set -l typed (commandline -opc) (commandline -ct)
    set -l found (TOOL __complete $typed[2..-1] 2>/dev/null)
    if set -q found[1]
        printf '%s\\n' $found
    else
        __fish_complete_path (commandline -ct)
    end
end
complete -c TOOL -f -a '(__TOOL_words)'
"""

_POWERSHELL_SCRIPT: Final = """\
# PowerShell completion for TOOL: TOOL completion powershell | Out-String | Invoke-Expression
Register-ArgumentCompleter -Native -CommandName TOOL -ScriptBlock {
    param($begun, $line, $cursor)
    $typed = @($line.CommandElements | Select-Object -Skip 1 | ForEach-Object { "$_" })
    if ($begun -eq '') { $typed += '' }
    TOOL __complete @typed 2>$null | ForEach-Object {
        $word, $about = $_ -split "`t", 2
        if (-not $about) { $about = $word }
        [System.Management.Automation.CompletionResult]::new($word, $word, 'ParameterValue', $about)
    }
}
"""

COMPLETION_SCRIPTS: Final = {
    "bash": _BASH_SCRIPT,
    "zsh": _ZSH_SCRIPT,
    "fish": _FISH_SCRIPT,
    "powershell": _POWERSHELL_SCRIPT,
}


def print_completion_script(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise UsageError(f"accepts 1 arg(s), received {len(invocation.args)}")
    tool, shell = invocation.path[0].name, invocation.args[0]
    if shell not in COMPLETION_SCRIPTS:
        raise UsageError(f'invalid argument "{shell}" for "{tool} completion"')
    sys.stdout.write(COMPLETION_SCRIPTS[shell].replace("TOOL", tool))
    return 0


def complete_shell_names(invocation: Invocation) -> Iterable[str]:
    return COMPLETION_SCRIPTS if len(invocation.args) == 1 else ()


def print_completions(tool: Command, args: list[str]) -> int:
    """Print the completions of the last of ``args``. Print nothing for an invalid line."""
    try:
        candidates = list(_find_completions(tool, args[:-1], args[-1])) if args else []
    except CommandError:
        return 0
    # Shells print these unchanged, so words with control codes cannot be offered.
    offered = (
        (word, description) for word, description in sorted(candidates) if word.isprintable()
    )
    sys.stdout.writelines(f"{word}\t{description}\n" for word, description in offered)
    return 0


def _find_completions(
    tool: Command, preceding: list[str], prefix: str
) -> Iterator[tuple[str, str]]:
    """Return the valid words that start with ``prefix``, each with its description."""
    path, rest = find_command(tool, preceding)
    flags = index_flags(collect_flags(path))
    # There are no flags after ``--``.
    if "--" not in preceding:
        previous_flag = flags.get(preceding[-1]) if preceding else None
        if previous_flag is not None and previous_flag.kind is not BOOL:
            # The previous word is a flag, so this one is its value.
            yield from _filter_by_prefix(((choice, "") for choice in previous_flag.choices), prefix)
            return
        if prefix.startswith("-"):
            yield from _filter_by_prefix(_complete_flag(flags, prefix), prefix)
            return
    if path[-1].commands:
        subcommands = ((command.name, command.description) for command in path[-1].commands)
        yield from _filter_by_prefix(subcommands, prefix)
    elif path[-1].complete:
        words, explicit_flags, _ = parse_flags(collect_flags(path), rest)
        candidates: Iterable[str] = import_function(path[-1].complete)(
            Invocation(path, [*words, prefix], explicit_flags)
        )
        yield from _filter_by_prefix(((word, "") for word in candidates), prefix)


def _complete_flag(flags: dict[str, Flag], prefix: str) -> Iterator[tuple[str, str]]:
    name, equals, _ = prefix.partition("=")
    if equals:
        flag = flags.get(name)
        yield from ((f"{name}={choice}", "") for choice in (flag.choices if flag else ()))
        return
    for spelling, flag in flags.items():
        if spelling.startswith("--"):
            yield spelling, flag.description


def _filter_by_prefix(words: Iterable[tuple[str, str]], prefix: str) -> Iterator[tuple[str, str]]:
    return ((word, description) for word, description in words if word.startswith(prefix))
