"""``kvorum up --instances``, which runs an instance of ``embed.join`` without an application.

``--members``, ``--advertise``, ``--no-create``, ``--backup-to``, ``--restore-from`` and
``--encrypt-backups`` correspond to the arguments of ``embed.join``. An instance that is missing
from its own list never becomes a member, unless the list is one DNS name for all instances.

- ``KVORUM_ROOT_PASSWORD`` enables authentication and sets the password of ``root`` at each start.
- ``--no-auth`` lets everybody in, also on the instances' own port, and after a restore or a
  recovery. If authentication is enabled later, only ``kvorumctl auth disable`` turns it off again.
- ``--config-file`` takes any setting, except those for members' addresses and certificates.
- With ``--listen-probes``, ``/readyz`` says why the instance is not ready. Once it is ready, it is
  safe to stop the next one.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Final

from kvorum._cli.up.client_auth import disable_auth_once, is_auth_enabled, require_root_password
from kvorum._cli.up.flags import refuse_setting_variables
from kvorum._common.supervision import exit_process, start_thread
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.attachment.public_secrets import find_password_problem
from kvorum._hosting.attachment.secret_text import read_secret_lines
from kvorum._hosting.autocluster.member_settings import get_application_url, read_overrides
from kvorum._hosting.autocluster.node_addresses import PORTS_PER_NODE, client_url_for, parse_address
from kvorum._hosting.daemon.process_setup import STOP_SIGNALS
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.client.errors import Error
from kvorum.client.internal import get_view
from kvorum.client.settings import parse_endpoint
from kvorum.embed import api
from kvorum.embed.supervisor import log

SECRET_VARIABLE: Final = "KVORUM_SECRET"
ROOT_PASSWORD_VARIABLE: Final = "KVORUM_ROOT_PASSWORD"
_POLL_SECONDS: Final = 0.2


class Instance:
    """Raises SetupError and OSError if the arguments cannot be used."""

    def __init__(self, member_dir: MemberDir, args: argparse.Namespace) -> None:
        self._member_dir, self._has_no_auth = member_dir, args.no_auth
        self._options = read_options(member_dir, args)
        os.environ.pop(SECRET_VARIABLE, None)  # child processes must not inherit these
        self._root_password = os.environ.pop(ROOT_PASSWORD_VARIABLE, None)
        self._reason = "this instance is starting"
        self._configured_cluster = ""
        self._is_stopping = False
        try:
            if args.listen_probes:
                _serve_probes(args.listen_probes, lambda: self._reason)
        except ValueError as error:
            raise SetupError(str(error)) from None

    def run(self) -> int:
        """Return the exit code after a signal, or if the instance can never continue."""
        log.addHandler(handler := logging.StreamHandler(sys.stdout))
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        log.setLevel(logging.INFO)
        log.propagate = False
        for signum in STOP_SIGNALS:
            signal.signal(signum, self._on_signal)
        with api.run_instance(self._options, wait=False) as db:
            while not (self._is_stopping or get_view(db).session.fatal_reason):
                reason = db.reason or self._configure_auth(db)
                if self._reason and not reason:
                    log.info("this instance is ready")
                self._reason = reason
                time.sleep(_POLL_SECONDS)
            self._reason = "this instance is stopping"
            log.info(self._reason)
        return 0 if self._is_stopping else 1

    def _on_signal(self, *_: object) -> None:
        self._is_stopping = True

    def _configure_auth(self, db: api.InstanceClient) -> str:
        """Apply the flags to a cluster that is new to this process. Return why that failed. Every
        cluster starts with authentication, also after a restore or a recovery."""
        cluster = db._supervisor.cluster
        if cluster == self._configured_cluster:
            return ""
        try:
            if self._has_no_auth:
                disable_auth_once(db, cluster)
            elif self._root_password:
                require_root_password(db, self._member_dir, self._root_password)
            elif not is_auth_enabled(db):
                log.warning("authentication is off: set %s to enable it", ROOT_PASSWORD_VARIABLE)
        except (Error, SetupError) as error:
            reason = f"cannot set up authentication: {error}"
            if reason != self._reason:
                log.warning("%s", reason)
            return reason
        self._configured_cluster = cluster
        return ""


def read_options(member_dir: MemberDir, args: argparse.Namespace) -> JoinOptions:
    """Check the flags and the environment. Raises SetupError and OSError."""
    root_password = os.environ.get(ROOT_PASSWORD_VARIABLE)
    if root_password is not None and (args.no_auth or not root_password):
        raise SetupError(f"{ROOT_PASSWORD_VARIABLE} must not be empty, or set with --no-auth.")
    if re.search("[\ufeff\r\n]", root_password or ""):
        raise SetupError(
            f"{ROOT_PASSWORD_VARIABLE} has a line break or a byte order mark (BOM), probably"
            " from a file. Remove it, because nobody could type this password."
        )
    refuse_setting_variables()
    try:
        options = _build_options(member_dir, args, root_password or "")
        _check_application_listener(options, has_auth=not args.no_auth)
    except ValueError as error:
        raise SetupError(str(error)) from None
    return options


def _build_options(
    member_dir: MemberDir, args: argparse.Namespace, root_password: str
) -> JoinOptions:
    text = os.environ.get(SECRET_VARIABLE, "")
    if bool(text) == bool(args.secret_file):
        raise SetupError(
            f"--instances requires a secret in either {SECRET_VARIABLE} or --secret-file."
        )
    content = os.fsencode(text) or Path(args.secret_file).read_bytes()
    source = args.secret_file or SECRET_VARIABLE
    lines = read_secret_lines(content, source, is_file=not text) or [b""]
    secret, *fallbacks = map(os.fsdecode, lines)  # bytes would not be checked for placeholders
    options = api.build_join_options(
        args.instances,
        secret,
        member_dir.path,
        args.advertise or None,
        members=args.members or 3,
        replace_after=60,
        create=not args.no_create,
    )
    options = api.add_fallback_secrets(options, fallbacks)
    password_problem = find_password_problem(ROOT_PASSWORD_VARIABLE, root_password)
    return replace(
        options,
        secret_problem=options.secret_problem or password_problem,
        backup_to=api.check_archive("--backup-to", args.backup_to),
        restore_from=api.check_archive("--restore-from", args.restore_from),
        encrypt_backups=args.encrypt_backups,
        overrides=read_overrides(args.config_file) if args.config_file else {},
        is_command=True,
    )


def _check_application_listener(options: JoinOptions, *, has_auth: bool) -> None:
    if (url := get_application_url(options.overrides)) is None:
        return
    for address in [options.address] if options.address else options.instances:
        if 0 <= url.port - client_url_for(parse_address(address)).port < PORTS_PER_NODE:
            raise SetupError(
                f"listen-client-urls has one of the {PORTS_PER_NODE} ports of {address}. Move the"
                " instances to other ports, as in --instances web1:2479,web2:2479,web3:2479."
            )
    tls = options.overrides.get("client-transport-security") or {}
    if url.scheme == "http" and any(tls.values()):
        raise SetupError(
            f"client-transport-security has no effect on {url}, so clients would send their"
            " passwords unencrypted. Use https in listen-client-urls."
        )
    if not has_auth and (tls.get("trusted-ca-file") or tls.get("client-cert-auth")):
        raise SetupError(
            "--no-auth cannot be combined with client certificates, because the instances' own port"
            " would let everybody in. Create a user for each certificate instead."
        )


def _serve_probes(address: str, get_reason: Callable[[], str]) -> None:
    """The member's own health checks do not exist while it waits, or on a standby."""
    url = parse_endpoint(address, secure=False)
    is_dual = url.host == "0.0.0.0" and socket.has_dualstack_ipv6()
    host = "::" if is_dual else url.host

    class Handler(BaseHTTPRequestHandler):
        timeout = 5

        def do_GET(self) -> None:
            reason = {"/livez": "", "/readyz": get_reason()}.get(self.path)
            if reason is None:
                self.send_error(404)
                return
            self.send_response(503 if reason else 200)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.end_headers()
            self.wfile.write(f"{reason or 'ok'}\n".encode())

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

        def handle_error(self, *_: object) -> None:
            if not isinstance(sys.exception(), OSError):  # probes may disconnect at any time
                log.exception("cannot respond to a probe")

    try:
        server = Server((host, url.port), Handler)
    except OSError as error:
        raise SetupError(f"--listen-probes: cannot listen on {address}: {error.strerror}") from None
    start_thread("probes", server.serve_forever, on_failure=exit_process)
