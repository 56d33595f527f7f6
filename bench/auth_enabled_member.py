"""A member with authentication enabled."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from bench.loadgen.grpc_client import AUTH_SERVICE, GrpcClient
from bench.loadgen.tls_and_auth import PortWithCredentials
from bench.server_process import MemberProcess, ReadinessProbe, ServerExecutable, probe_with_get
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

LOGIN_REQUEST: Final = pb.AuthenticateRequest(name="user", password="bench")
_ALL_KEYS_PERMISSION: Final = authpb.Permission(
    permType=authpb.Permission.READWRITE, key=b"\0", range_end=b"\0"
)
_AUTH_SETUP_REQUESTS: Final = (
    ("UserAdd", pb.AuthUserAddRequest(name="root", password="root")),
    ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
    ("RoleAdd", pb.AuthRoleAddRequest(name="all")),
    (
        "RoleGrantPermission",
        pb.AuthRoleGrantPermissionRequest(name="all", perm=_ALL_KEYS_PERMISSION),
    ),
    ("UserAdd", pb.AuthUserAddRequest(name=LOGIN_REQUEST.name, password=LOGIN_REQUEST.password)),
    ("UserGrantRole", pb.AuthUserGrantRoleRequest(user=LOGIN_REQUEST.name, role="all")),
    ("AuthEnable", pb.AuthEnableRequest()),
)


class AuthEnabledMember(MemberProcess):
    """A member that requires authentication. Its ``port`` is a `PortWithCredentials`, which
    includes a long-lived token for a user who can access all keys."""

    def __init__(self, program: ServerExecutable, root: Path) -> None:
        super().__init__(program, root, ("--auth-token-ttl=86400",))

    def start(self, probe: ReadinessProbe = probe_with_get) -> float:
        seconds = super().start(probe)
        client = GrpcClient(self.port)
        try:
            for method, request in _AUTH_SETUP_REQUESTS:
                # All of these responses contain only a header, so one type fits them all.
                client.call(AUTH_SERVICE + method, request, pb.AuthEnableResponse)
            response = client.call(
                AUTH_SERVICE + "Authenticate", LOGIN_REQUEST, pb.AuthenticateResponse
            )
        finally:
            client.close()
        self.port = PortWithCredentials(self.port)
        self.port.token = response.token
        return seconds
