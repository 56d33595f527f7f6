"""Settings for TLS, CORS and passwords."""

from __future__ import annotations

from typing import ClassVar

from kvorum._member.config.setting_spec import setting, settings_section
from kvorum._member.config.value_types import HOSTS, ORIGINS, UINT


@settings_section
class SecuritySettings:
    """Settings for certificates, CORS and host names."""

    SECTION: ClassVar[str] = "Security"

    cert_file: str = setting(
        "",
        "PEM file with the certificate that the member presents to clients on the https URLs in "
        "listen-client-urls. Requires key-file. It is reloaded when it changes.",
    )
    key_file: str = setting("", "File with the private key of cert-file.")
    client_cert_auth: bool = setting(
        False,
        "Require client certificates that are signed by a CA in trusted-ca-file. If "
        "authentication is enabled, the certificate's common name is the user of gRPC calls "
        "without a token.",
    )
    client_cert_file: str = setting(
        "",
        "File with the certificate that etcd uses to connect to itself. Kvorum makes no such "
        "connections, and only checks that the file is valid.",
    )
    client_key_file: str = setting("", "File with the private key of client-cert-file.")
    client_crl_file: str = setting(
        "", "File with the revocation list for client certificates.", in_file=False
    )
    client_cert_allowed_hostname: tuple[str, ...] = setting(
        (), "Host names (SANs) accepted in client certificates."
    )
    client_cert_allowed_cn: tuple[str, ...] = setting(
        (), "Common names accepted in client certificates.", flag=False
    )
    client_skip_client_san_verification: bool = setting(
        False,
        "On listen-metrics-urls, do not check that a client's address matches its certificate "
        "(SANs).",
        flag=False,
    )
    trusted_ca_file: str = setting(
        "",
        "File with the CA certificates that verify client certificates. If it is set, every TLS "
        "client needs a certificate, even without client-cert-auth.",
    )
    auto_tls: bool = setting(
        False,
        "Serve clients with a self-signed certificate that the member generates. This encrypts "
        "connections, but no CA vouches for the member. Ignored if cert-file is set.",
    )
    peer_cert_file: str = setting(
        "",
        "PEM file with the certificate that the member presents to other members on https peer "
        "URLs. It is used both as a server and as a client certificate, unless "
        "peer-client-cert-file is set. Requires peer-key-file. It is reloaded when it changes.",
    )
    peer_key_file: str = setting("", "File with the private key of peer-cert-file.")
    peer_client_cert_auth: bool = setting(
        False,
        "Require that certificates of other members are signed by a CA in peer-trusted-ca-file.",
    )
    peer_client_cert_file: str = setting(
        "",
        "File with the certificate for outgoing connections to members; by default, "
        "peer-cert-file.",
    )
    peer_client_key_file: str = setting(
        "", "File with the private key of peer-client-cert-file; by default, peer-key-file."
    )
    peer_trusted_ca_file: str = setting(
        "",
        "File with the CA certificates that verify other members' certificates. If it is set, "
        "connecting members need a certificate, even without peer-client-cert-auth.",
    )
    peer_cert_allowed_cn: tuple[str, ...] = setting(
        (), "Common names accepted in other members' certificates."
    )
    peer_cert_allowed_hostname: tuple[str, ...] = setting(
        (), "Host names (SANs) accepted in other members' certificates."
    )
    peer_auto_tls: bool = setting(
        False,
        "Connect members with self-signed certificates that they generate. This encrypts "
        "connections, but does not authenticate members. Ignored if peer-cert-file is set.",
    )
    self_signed_cert_validity: int = setting(
        1,
        "How long the certificates of auto-tls and peer-auto-tls are valid, in years.",
        kind=UINT,
        zero_is_default=True,
    )
    peer_crl_file: str = setting(
        "", "File with the revocation list for other members' certificates.", in_file=False
    )
    cipher_suites: tuple[str, ...] = setting(
        (),
        "TLS cipher suites for clients and members, by their names in Go. Cannot be set if "
        "tls-min-version is TLS1.3.",
    )
    cors: tuple[str, ...] = setting(
        ("",),
        "Origins of web pages that can send requests (CORS); * allows all. The member's own "
        "pages are always allowed.",
        kind=ORIGINS,
    )
    host_whitelist: tuple[str, ...] = setting(
        ("*",),
        "Host names accepted in HTTP requests without TLS; * or an empty value accepts all.",
        kind=HOSTS,
    )
    tls_min_version: str = setting("TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3.")
    tls_max_version: str = setting("", "Maximum TLS version: TLS1.2 or TLS1.3; empty for no limit.")


@settings_section
class AuthSettings:
    """Settings for tokens and passwords."""

    SECTION: ClassVar[str] = "Auth"

    auth_token: str = setting(
        "simple",
        "Type of authentication tokens: simple, or jwt with options after a comma (pub-key, "
        "priv-key, sign-method, ttl). Simple tokens are kept in memory, so clients must log in "
        "again after a member restarts.",
    )
    bcrypt_cost: int = setting(
        10,
        "Cost factor of password hashes, from 4 to 31. Each step doubles the time that it takes "
        "to check a password, and to guess one.",
        kind=UINT,
    )
    admin_password_file: str = setting(
        "",
        "File with the passwords that this member accepts for the user kvorum, one per line, "
        "instead of the stored one. The member then refuses to delete that user or to take away "
        "its rights. embed.join sets this. Kvorum only.",
    )
    auth_token_ttl: int = setting(
        300, "How long a simple token stays valid after its last use, in seconds.", kind=UINT
    )
