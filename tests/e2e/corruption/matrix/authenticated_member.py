"""A member process that uses authentication and, optionally, TLS. Each member has its own
client."""

from __future__ import annotations

import json
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import yaml

from harness.free_ports import find_free_port_pair
from harness.grpc_client import (
    AUTHENTICATE,
    RANGE,
    STATUS,
    GrpcClient,
    RpcFailedError,
    RpcMethod,
)
from harness.member_process import KVORUM_BINARY, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.watch_recorder import read_watch
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.testing.watch_guarantees import Watch

_TOKEN_ERRORS = ("invalid auth token", "user name is empty", "revision of auth store is old")


class AdminCredentials(NamedTuple):
    """The administrator's credentials. If the cluster was created with ``kvorum up``, its
    certificates are in ``up_dir``."""

    user: str = "root"
    password: str = "for-the-matrix"
    up_dir: MemberDir | None = None


class AuthenticatedMember(MemberProcess):
    """A member process with methods for sending it requests as the administrator. If ``up_dir`` is
    set, the member is started with ``kvorum up``."""

    def __init__(
        self, directory: Path, name: str, credentials: AdminCredentials, flags: list[str]
    ) -> None:
        super().__init__(KVORUM_BINARY, directory / name, name=name, flags=flags)
        self.client_port = find_free_port_pair()
        self.peer_port = self.client_port + 1
        self.credentials = credentials
        self.up_dir: MemberDir | None = None
        self._log_start = 0
        self._client: GrpcClient | None = None
        self._token = ""

    @property
    def peer_url(self) -> str:
        return f"{'https' if self.credentials.up_dir else 'http'}://127.0.0.1:{self.peer_port}"

    def build_command(self) -> list[str]:
        if self.up_dir is not None:
            flags = [f"--listen={self.endpoint}", f"--data-dir={self.up_dir.path}"]
            return [str(KVORUM_BINARY), "up", *flags, f"--name={self.name}"]
        up_dir = self.credentials.up_dir
        if up_dir is None:
            return super().build_command()
        return [
            *(arg.replace("=http://", "=https://") for arg in super().build_command()),
            *(f"--{prefix}cert-file={up_dir.cert_file}" for prefix in ("", "peer-")),
            *(f"--{prefix}key-file={up_dir.cert_file}" for prefix in ("", "peer-")),
            f"--peer-trusted-ca-file={up_dir.ca_cert_file}",
            "--peer-client-cert-auth",
        ]

    def add_flags(self, flags: list[str]) -> None:
        """Use these flags from now on. ``kvorum up`` reads them from its settings."""
        if self.up_dir is None:
            self.flags += flags
            return
        config = Path(self.up_dir.config_file)
        settings = yaml.safe_load(config.read_text())
        for flag in flags:
            name, _, value = flag.removeprefix("--").partition("=")
            settings[name] = value or True
        config.write_text(yaml.safe_dump(settings))

    def launch(self) -> None:
        """Start the process, and remember where its output begins in the log file."""
        self._log_start = len(self.log_text())
        self.spawn()

    def read_output(self) -> str:
        """Return the output of the most recent process, with JSON log lines converted to text."""
        lines = []
        for line in self.log_text()[self._log_start :].splitlines():
            try:
                lines.append(" ".join(map(str, json.loads(line).values())))
            except (ValueError, AttributeError):
                lines.append(line)
        return "\n".join(lines)

    def read_server_log(self) -> str:
        """Return the member's complete server log, including earlier runs. ``kvorum up`` writes
        this log to a separate file."""
        return self.log_text() if self.up_dir is None else Path(self.up_dir.log_file).read_text()

    def close(self) -> None:
        if self.running:
            self.kill()
        if self._client is not None:
            self._client.close()

    def call_with_token(
        self, token: str, rpc: RpcMethod, timeout: float = 5.0, **fields: Any
    ) -> Any:
        """Make a call with the given token. If the token is empty, the call is anonymous. Raises
        `RpcFailedError` on failure."""
        if self._client is None:
            up_dir = self.credentials.up_dir
            tls = up_dir and grpc.ssl_channel_credentials(Path(up_dir.ca_cert_file).read_bytes())
            self._client = GrpcClient(self.endpoint, tls)
        request = rpc.request(**fields).SerializeToString()
        metadata = [("token", token)] if token else []
        reply = self._client.call_raw(rpc.path, request, timeout=timeout, metadata=metadata)
        if not reply.ok:
            raise RpcFailedError(reply)
        return rpc.response.FromString(reply.body)

    def call(self, rpc: RpcMethod, timeout: float = 5.0, **fields: Any) -> Any:
        """Make a call as the administrator. Raises `RpcFailedError` on failure."""
        try:
            return self.call_with_token(self._token, rpc, timeout, **fields)
        except RpcFailedError as error:
            if not error.reply.details.endswith(_TOKEN_ERRORS):
                raise
        self._token = self.log_in(self.credentials.user, self.credentials.password)
        return self.call_with_token(self._token, rpc, timeout, **fields)

    def log_in(self, name: str, password: str) -> str:
        return str(self.call_with_token("", AUTHENTICATE, name=name, password=password).token)

    def call_with_retry(self, rpc: RpcMethod, *accepted_errors: str, **fields: Any) -> Any:
        """Retry a call until it succeeds or fails with one of the ``accepted_errors``.

        An accepted error usually means that an earlier attempt succeeded. In that case, return True
        instead of a response.
        """
        errors = [""]

        def try_call() -> Any:
            assert self.running, f"{self.name} has exited"
            try:
                return self.call(rpc, **fields)
            except RpcFailedError as error:
                errors[0] = str(error)
                return any(text in error.reply.details for text in accepted_errors)

        try:
            return wait_for(try_call, f"response to {rpc.path} from {self.name}", interval=0.2)
        except AssertionError as error:
            error.add_note(f"last error: {errors[0]}")
            raise

    def read_events(self, start: int, until: int) -> Watch:
        """Return a watch of all keys that has received the revisions ``start`` to ``until``."""
        self.call_with_retry(RANGE, key=b"k")  # logs in, if necessary
        assert self._client is not None
        watch = Watch(b"\0", b"\0", start, name=self.name)
        return read_watch(self._client, watch, until, [("token", self._token)])

    def is_leader(self) -> bool:
        status = self.call_with_retry(STATUS)
        return bool(status.leader == status.header.member_id)

    def read_all_records(self) -> None:
        """Request a hash from the member, which forces it to read every record. Errors are ignored.

        This uses the peer endpoint so that it also works for learners.
        """
        connection = HTTPConnection(self.peer_url.partition("://")[2], timeout=HANG_SECONDS)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", "/members/hashkv", b"{}")
            connection.getresponse().read()
