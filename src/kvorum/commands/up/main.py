"""The command ``kvorum up``."""

from __future__ import annotations

import argparse
import errno
import json
import os
import shutil
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.commands.up import backups, decide, joining, moving, stopping
from kvorum.commands.up.attending import attend
from kvorum.commands.up.certificates import certify, config_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.founding import complete, found, give_up
from kvorum.commands.up.home import SHARED, Home, folder_for, write
from kvorum.commands.up.tokens import parse_token
from kvorum.common.config.resolve import default_host
from kvorum.common.memberdir import DIR_VARIABLE
from kvorum.common.net.urls import EVERYWHERE, URL
from kvorum.common.stdio import shown_lines
from kvorum.member.ipc.lastwords import LastWords

Start = Callable[[list[str], Callable[[LastWords], None]], int]
"""Runs ``kvorum`` with these flags until it stops, and returns its exit code. The function is
called with the reason if the member stops because of an error."""

_EVERYWHERE: Final = "0.0.0.0:2379"
_LOG_END: Final = 1 << 16
"""The reason for a failed start is searched for in the last bytes of the log, up to this number."""

_ABOUT: Final = """\
Start a member with secure defaults: TLS, authentication, a quota, and automatic compaction. The
first run creates a new cluster, or joins an existing one if you pass --join. Later runs start the
same member again; with --listen or --advertise, they move it to another address. Its settings are
in kvorum.yaml, which you can edit.
"""


def main(wanted: argparse.Namespace, start: Start) -> int:
    """Return the exit code. If a signal stops the member, the process exits by that signal."""
    home = Home(wanted.data_dir or folder_for(os.environ))
    try:
        is_new = not home.has_member
        prepare(home, wanted)
    except Trouble as trouble:
        return _fail(str(trouble))
    except (Unavailable, OutcomeUnknown) as error:
        return _fail(
            f"The cluster is not responding: {error}. Make sure that more than half of its members"
            " are running. Then run this command again."
        )
    except Error as error:
        return _fail(f"The cluster refused a request: {error}")
    except OSError as error:
        return _fail(
            f"{error.filename or home.folder}: {error.strerror}. Check that you can write to it."
        )
    if home.folder != folder_for(os.environ):
        say(f"To use kvorumctl with this member, run: export {DIR_VARIABLE}={home.folder}")
    # Print no token when a supervisor restarts the member: tokens are secret and would fill its
    # log.
    invites = sys.stdout.isatty() or (is_new and not _is_logged())
    task = partial(attend, home, say, invites=invites, is_new=is_new)
    threading.Thread(target=task, name="up", daemon=True).start()
    return _run(home, start)


def say(text: str) -> None:
    # If the output is closed, the member keeps running. `print` would keep the text and fail again
    # when the process exits.
    with suppress(OSError):
        os.write(1, os.fsencode(f"{shown_lines(text)}\n"))


def _is_logged() -> bool:
    """Whether the output goes to systemd's journal, which many users can read."""
    output = os.fstat(1)
    # As systemd.exec(5) recommends: a child may inherit the variable but not the stream.
    return os.environ.get("JOURNAL_STREAM") == f"{output.st_dev}:{output.st_ino}"


def _fail(text: str) -> int:
    print(shown_lines(text), file=sys.stderr)
    return 1


def _member_name(text: str) -> str:
    # An empty name comes from an unset variable, and --replace would replace no member.
    if not text or set(text) & {",", "="}:
        raise argparse.ArgumentTypeError('a name must not be empty or contain a comma or "="')
    return text


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="kvorum up", description=_ABOUT, allow_abbrev=False, argument_default=""
    )
    made.add_argument(
        "--join",
        metavar="TOKEN",
        default=None,
        help="join the cluster that issued this token; - reads the token from standard input",
    )
    for flag, text in (
        ("--replace", "with --join: replace this member of the cluster"),
        ("--name", "name of the new member (default: the machine's host name)"),
    ):
        made.add_argument(flag, metavar="NAME", type=_member_name, default=None, help=text)
    made.add_argument(
        "--listen",
        metavar="HOST[:PORT]",
        help="listen for clients on this address, and for members on the next port (default:"
        f" {_EVERYWHERE})",
    )
    made.add_argument(
        "--advertise",
        metavar="HOST[:PORT]",
        help="address at which other machines can reach this one (default: detected)",
    )
    made.add_argument(
        "--data-dir",
        metavar="DIR",
        help=f"directory for all files of the member (default: {DIR_VARIABLE} if set, otherwise"
        f" {SHARED} for root and ~/.local/share/kvorum for other users)",
    )
    made.add_argument(
        "--backup-to",
        metavar="URL",
        help="back up continuously to this archive, such as s3://bucket/folder, with the"
        f' credentials in the environment; "{backups.OFF}" disables backups (default: the setting'
        " of this member, or of the cluster that it joins)",
    )
    made.add_argument(
        "--no-tls",
        action="store_true",
        default=False,
        help="do not encrypt connections; use this only on a trusted network",
    )
    return made


def prepare(home: Home, wanted: argparse.Namespace) -> None:
    """Create the files of a member, if they do not exist. Raises Trouble, OSError, and the client's
    errors."""
    # An earlier attempt may have been interrupted right before its last step.
    complete(home)
    if home.has_member:
        if wanted.join is not None:
            joining.check_same_cluster(home, parse_token(_token(wanted)))
        _start_again(home, wanted)
        if wanted.backup_to:
            backups.apply(home, backups.choose(home, wanted.backup_to), say)
    elif os.path.exists(home.data):
        raise Trouble(
            f"{home.data} was not created by `kvorum up`. Start that member in the same way as"
            " before, or choose another directory with --data-dir."
        )
    elif wanted.join is not None:  # an empty token must not create a new cluster
        _join(home, wanted)
    # If there are settings but no data, the data is lost. If there is an access file but no draft,
    # this machine has begun to join a cluster. If --join is missing now, that is a mistake, and
    # must not create another cluster.
    elif os.path.exists(home.config) or (home.access() and not os.path.exists(home.draft)):
        raise Trouble(
            f"This member's data is missing from {home.data}, or the member never finished"
            " joining. To join as a new member, run `kvorumctl member token` on another machine in"
            " the cluster, then run this here: kvorum up --join TOKEN"
        )
    else:
        _found(home, wanted)
    moving.note_address(home, config_of(home.config).advertise_client_urls[0].host, default_host())


def _start_again(home: Home, wanted: argparse.Namespace) -> None:
    """Prepare the start of an existing member, whose address may have changed."""
    config = config_of(home.config)
    if not config.other_urls and not os.listdir(home.data):
        raise Trouble(
            f"This member's data is missing from {home.data}. If the cluster has no other members,"
            " restore a backup. Otherwise, delete that empty directory, run `kvorumctl member"
            " token` on another machine, then run this here: kvorum up --join TOKEN"
        )
    old = moving.addresses_of(config)
    listen, advertise = wanted.listen, wanted.advertise
    if not listen and not advertise and moving.has_lost(home, old.advertised.host):
        advertise = default_host() if moving.follows_route(home) else ""
        say(f"This machine no longer has the address {old.advertised.host}.")
        if not advertise:
            say("If it has a new one, stop this member and run: kvorum up --advertise NEW_ADDRESS")
    new = moving.destination(old, listen, advertise)
    for url in (*config.listen_client_urls, *config.listen_peer_urls):
        # An address that the member is leaving only has to be free if the machine still has it.
        if new.listens == old.listens or url.host in EVERYWHERE or moving.is_local(url.host):
            with stopping.leaving_words(config, url):
                _require_free(url, "This member may already be running.")
    if new != old:
        _require_place(new)
        moving.move(home, config, new)
        say(f"{config.name} now listens on {new.listens.netloc} and advertises {new.advertised}.")
    elif wanted.name or wanted.no_tls:
        say(f"Flags were ignored: this member already has its settings, in {home.config}")


def _found(home: Home, wanted: argparse.Namespace) -> None:
    if wanted.replace:
        raise Trouble("--replace requires --join TOKEN.")
    if _is_logged():
        raise Trouble(
            f"There is no member in {home.folder}. Creating a cluster here would write root's"
            " password to the system's journal. Run `kvorum up` in a terminal first. If the member"
            f" is in another directory, set {DIR_VARIABLE} to that directory."
        )
    at = decide.place(
        wanted.listen or _EVERYWHERE, wanted.advertise, default_host(), tls=not wanted.no_tls
    )
    _require_place(at)
    name = decide.choose_name(wanted.name or "", socket.gethostname(), ())
    setup = backups.choose(home, wanted.backup_to)
    found(home, _settings(home, name, at), at, say)
    backups.apply(home, setup, say)


def _join(home: Home, wanted: argparse.Namespace) -> None:
    token = parse_token(_token(wanted))
    server = joining.meet(token)
    at = decide.place(
        wanted.listen or _EVERYWHERE, wanted.advertise, server.here, tls=token.has_tls
    )
    _require_place(at)
    host = socket.gethostname()
    who = f"{wanted.name or host} at {at.advertised.netloc}"
    # Nothing was changed before this line, so a wrong address or a port in use has no effects.
    give_up(home)
    access = joining.fetch_papers(home, token, server, who, say=say)
    setup = backups.choose(home, wanted.backup_to)
    new = joining.NewMember(str(at.peer_advertised), host, wanted.name or "", wanted.replace or "")
    name, cluster = joining.enter(home, access, new, say)
    # The file may still contain the address of an earlier member on this machine.
    write(home.access_file, access.text())
    settings = _settings(home, name, at) | decide.running_cluster(cluster)
    backups.receive(home, setup)
    write(home.config, decide.render(settings))
    backups.apply(home, setup, say)
    certify(home, config_of(home.config))


def _token(wanted: argparse.Namespace) -> str:
    """Return the token from --join. If that is ``-``, read it from standard input, so that neither
    other users nor the shell's history can see it."""
    return sys.stdin.readline() if wanted.join == "-" else str(wanted.join)


def _settings(home: Home, name: str, at: decide.MemberAddresses) -> dict[str, Any]:
    os.makedirs(home.folder, mode=0o700, exist_ok=True)
    return decide.settings(home, name, at, disk=shutil.disk_usage(home.folder).total)


def _require_place(at: decide.MemberAddresses) -> None:
    for url in (at.listens, at.peer_listens):
        _require_free(
            url, "Stop the program that uses it, or choose another port with --listen HOST:PORT."
        )


def _require_free(url: URL, advice: str) -> None:
    """Raise Trouble if this machine cannot listen on this address. The member would report that,
    too, but only in its log."""
    if url.is_unix:
        return
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # The member's listeners do the same. Otherwise, connections of a member that has just
        # stopped would keep the address in use.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((url.host, url.port))
            probe.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise Trouble(
                    f"Port {url.port} on {url.host} is already in use. {advice}"
                ) from None
            raise Trouble(
                f"Cannot listen on {url.netloc}: {(error.strerror or '').lower()}. Pass one of this"
                " machine's addresses with --listen."
            ) from None


def _run(home: Home, start: Start) -> int:
    """Run the member like ``kvorum --config-file``, and return the exit code. The log is in a file,
    so a failure is also reported in the terminal."""
    before = _size(home.log)
    reported: list[LastWords] = []

    def report(words: LastWords) -> None:
        reported.append(words)
        _fail(f"{stopping.described(words)}\nIts log is {home.log}")

    try:
        code = start(["--config-file", home.config], report)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else 1
    if reported:
        return code
    if code:
        why = _last_error(home.log, before)
        return _fail(f"The member could not start. {why}")
    # A signal ends the process, so this is reached only after a removal. The exception is process
    # 1, which cannot end itself by a signal.
    if os.getpid() != 1:
        say(
            "This member was removed from its cluster and has stopped. To join again from this"
            f" machine, delete {home.folder}, then run: kvorum up --join TOKEN"
        )
    return code


def _size(path: str) -> int:
    return os.path.getsize(path) if os.path.exists(path) else 0


def _last_error(path: str, start: int) -> str:
    """Return a sentence with the last error in a log, ignoring its first ``start`` bytes."""
    size = _size(path)
    with suppress(OSError), open(path, "rb") as file:
        file.seek(max(start if start <= size else 0, size - _LOG_END))  # it may have been rotated
        for line in reversed(file.read().splitlines()):
            with suppress(ValueError):
                entry = json.loads(line)
                if entry["level"] in ("fatal", "error"):
                    return f"The last error in {path}: {entry['msg']}: {entry.get('error', '')}"
    return f"Its log has no error: {path}"
