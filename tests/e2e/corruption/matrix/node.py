"""A member of a cluster with authentication and maybe TLS, and the calls that go only to it."""

from __future__ import annotations

import json
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from kvorum.commands.up.home import Home
from tests.harness.member import OURS, Member
from tests.harness.ports import two_free_ports
from tests.harness.rpc import AUTHENTICATE, STATUS, Client, Rpc, RpcFailed
from tests.harness.wait import wait_for

_TOKEN_ERRORS = ("invalid auth token", "user name is empty", "revision of auth store is old")


class Access(NamedTuple):
    """The administrator. ``home`` has the certificates if ``kvorum up`` made the cluster."""

    user: str = "root"
    password: str = "for-the-matrix"
    home: Home | None = None


class Node(Member):
    """With ``home``, the member is run by ``kvorum up``."""

    def __init__(self, folder: Path, name: str, access: Access, flags: list[str]) -> None:
        super().__init__(OURS, folder / name, name=name, flags=flags)
        self.client_port = two_free_ports()
        self.peer_port = self.client_port + 1
        self.access = access
        self.home: Home | None = None
        self._log_start = 0
        self._client: Client | None = None
        self._token = ""

    @property
    def peer_url(self) -> str:
        return f"{'https' if self.access.home else 'http'}://127.0.0.1:{self.peer_port}"

    def command(self) -> list[str]:
        if self.home is not None:
            place = [f"--listen={self.endpoint}", f"--data-dir={self.home.folder}"]
            return [str(OURS), "up", *place, f"--name={self.name}"]
        home = self.access.home
        if home is None:
            return super().command()
        return [
            *(word.replace("=http://", "=https://") for word in super().command()),
            *(f"--{side}cert-file={home.certificate}" for side in ("", "peer-")),
            *(f"--{side}key-file={home.certificate}" for side in ("", "peer-")),
            f"--peer-trusted-ca-file={home.authority}",
            "--peer-client-cert-auth",
        ]

    def launch(self) -> None:
        """Start the process, and remember where its part of the log begins."""
        self._log_start = len(self.log_text())
        self.spawn()

    def output(self) -> str:
        """Return what the current or last process has printed, without JSON's quoting."""
        lines = []
        for line in self.log_text()[self._log_start :].splitlines():
            try:
                lines.append(" ".join(map(str, json.loads(line).values())))
            except (ValueError, AttributeError):
                lines.append(line)
        return "\n".join(lines)

    def server_log(self) -> str:
        """Return the log of all processes so far. ``kvorum up`` writes it to a separate file."""
        return self.log_text() if self.home is None else Path(self.home.log).read_text()

    def close(self) -> None:
        if self.running:
            self.kill()
        if self._client is not None:
            self._client.close()

    def call_as(self, token: str, rpc: Rpc, timeout: float = 5.0, **fields: Any) -> Any:
        """Make a call with this token, or anonymously. Raises RpcFailed."""
        if self._client is None:
            home = self.access.home
            tls = home and grpc.ssl_channel_credentials(Path(home.authority).read_bytes())
            self._client = Client(self.endpoint, tls)
        request = rpc.request(**fields).SerializeToString()
        metadata = [("token", token)] if token else []
        reply = self._client.raw(rpc.path, request, timeout=timeout, metadata=metadata)
        if not reply.ok:
            raise RpcFailed(reply)
        return rpc.response.FromString(reply.body)

    def call(self, rpc: Rpc, timeout: float = 5.0, **fields: Any) -> Any:
        """Make a call as the administrator. Raises RpcFailed."""
        try:
            return self.call_as(self._token, rpc, timeout, **fields)
        except RpcFailed as error:
            if not error.reply.details.endswith(_TOKEN_ERRORS):
                raise
        self._token = self.log_in(self.access.user, self.access.password)
        return self.call_as(self._token, rpc, timeout, **fields)

    def log_in(self, name: str, password: str) -> str:
        return str(self.call_as("", AUTHENTICATE, name=name, password=password).token)

    def retry(self, rpc: Rpc, *harmless: str, **fields: Any) -> Any:
        """Repeat a call until it succeeds, or fails with one of the ``harmless`` messages, which
        show that an earlier attempt has succeeded."""
        errors = [""]

        def attempt() -> Any:
            assert self.running, f"{self.name} has exited"
            try:
                return self.call(rpc, **fields)
            except RpcFailed as error:
                errors[0] = str(error)
                return any(text in error.reply.details for text in harmless)

        try:
            return wait_for(attempt, f"response to {rpc.path} from {self.name}", every=0.2)
        except AssertionError as error:
            error.add_note(f"last error: {errors[0]}")
            raise

    def is_leader(self) -> bool:
        status = self.retry(STATUS)
        return bool(status.leader == status.header.member_id)

    def read_all_records(self) -> None:
        """Request a hash like another member, which a learner allows, too. It may fail."""
        connection = HTTPConnection(self.peer_url.partition("://")[2], timeout=10)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", "/members/hashkv", b"{}")
            connection.getresponse().read()
