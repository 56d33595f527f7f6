"""Certificates with the same subject as their CA. Go accepts them, and OpenSSL takes them for
self-signed. Whoever was not signed by a trusted CA must stay out all the same."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum.common.net.credentials import TlsCredentials
from kvorum.common.net.tls import lookalikes
from kvorum.common.net.tls.rules import TlsConfig
from kvorum.common.net.tls.selfsigned import (
    PEM,
    build_key_usage,
    build_subject_alt_names,
    encode_private_key,
)
from kvorum.embed import Cluster
from tests.harness.embedded import MemberClient, async_test
from tests.harness.handshakes import handshake_with_credentials

pytestmark = pytest.mark.slow  # a large matrix of handshakes

SHARED_NAME = "etcd"
SERVER_AND_CLIENT_AUTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


class CertificateWithKey(NamedTuple):
    """A certificate with its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(PEM)


def issue_cert(
    signer: CertificateWithKey | None = None,
    name: str = SHARED_NAME,
    *,
    ca: bool | None = None,
    path_length: int | None = None,
    usages: tuple[str, ...] = (),
    purposes: tuple[x509.ObjectIdentifier, ...] = (),
    age: int = 1,
    include_issuer_key_id: bool = True,
    extra: x509.ExtensionType | None = None,
    digest: Any = None,
) -> CertificateWithKey:
    """A certificate as Go makes it: without the CA's key identifier where both names are the same.
    It is valid for ten days, and ``age`` days old."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    issuer = signer.certificate.subject if signer else subject
    not_before = datetime.now(UTC) - timedelta(days=age)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_before + timedelta(days=10))
        .add_extension(build_subject_alt_names(["localhost", "127.0.0.1"]), critical=False)
    )
    if ca is not None:
        builder = builder.add_extension(x509.BasicConstraints(ca, path_length), critical=True)
    if signer and issuer != subject and include_issuer_key_id:
        issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key())
        builder = builder.add_extension(issuer_key_id, critical=False)
    if ca:
        subject_key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        builder = builder.add_extension(subject_key_id, critical=False)
    if usages:
        builder = builder.add_extension(build_key_usage(*usages), critical=True)
    if purposes:
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    if extra is not None:
        builder = builder.add_extension(extra, critical=False)
    return CertificateWithKey(
        builder.sign(signer.key if signer else key, digest or hashes.SHA256()), key
    )


CertificateChain = list[CertificateWithKey]
"""The certificate of one side, and the CAs that it sends along."""


def issue_via_intermediate(
    root_ca: CertificateWithKey, leaf: dict[str, Any] | None = None, **intermediate: Any
) -> CertificateChain:
    intermediate_ca = issue_cert(root_ca, **({"ca": True} | intermediate))
    return [
        issue_cert(intermediate_ca, purposes=SERVER_AND_CLIENT_AUTH, **(leaf or {})),
        intermediate_ca,
    ]


def issue_overlong_chain(root_ca: CertificateWithKey) -> CertificateChain:
    """Two intermediate CAs, of which the upper one may only sign leaves."""
    upper = issue_cert(root_ca, ca=True, path_length=0)
    return [*issue_via_intermediate(upper), upper]


VALID_CHAINS: dict[str, Callable[[CertificateWithKey], CertificateChain]] = {
    "as etcd's tests make them": lambda root_ca: [
        issue_cert(root_ca, usages=("digital_signature",), purposes=SERVER_AND_CLIENT_AUTH)
    ],
    "without extensions": lambda root_ca: [issue_cert(root_ca)],
    "all three names the same": issue_via_intermediate,
    "the intermediate CA's name": lambda root_ca: issue_via_intermediate(
        root_ca, {"name": "other"}, name="other"
    ),
    "an intermediate CA with the root's name": lambda root_ca: issue_via_intermediate(
        root_ca, {"name": "leaf"}
    ),
    "the same name for OpenSSL, and not for Go": lambda root_ca: [
        issue_cert(root_ca, SHARED_NAME.upper())
    ],
    "the root sent along": lambda root_ca: [
        issue_cert(root_ca, purposes=SERVER_AND_CLIENT_AUTH),
        root_ca,
    ],
    "another name": lambda root_ca: [issue_cert(root_ca, "leaf", purposes=SERVER_AND_CLIENT_AUTH)],
    "another name, without the CA's key": lambda root_ca: [
        issue_cert(root_ca, "leaf", include_issuer_key_id=False)
    ],
}

INVALID_CHAINS: dict[str, Callable[[CertificateWithKey], CertificateChain]] = {
    "self-signed": lambda root_ca: [issue_cert(purposes=SERVER_AND_CLIENT_AUTH)],
    "by a CA of the same name": lambda root_ca: [
        issue_cert(issue_cert(ca=True), purposes=SERVER_AND_CLIENT_AUTH)
    ],
    "by a CA of the same name, sent along": lambda root_ca: issue_via_intermediate(
        issue_cert(ca=True)
    ),
    "expired": lambda root_ca: [issue_cert(root_ca, age=11, purposes=SERVER_AND_CLIENT_AUTH)],
    "not yet valid": lambda root_ca: [issue_cert(root_ca, age=-1, purposes=SERVER_AND_CLIENT_AUTH)],
    "for another purpose": lambda root_ca: [
        issue_cert(root_ca, purposes=(ExtendedKeyUsageOID.CODE_SIGNING,))
    ],
    "a CA": lambda root_ca: [issue_cert(root_ca, ca=True, purposes=SERVER_AND_CLIENT_AUTH)],
    "one that may sign": lambda root_ca: [
        issue_cert(
            root_ca, usages=("digital_signature", "key_cert_sign"), purposes=SERVER_AND_CLIENT_AUTH
        )
    ],
    "with an unusual hash": lambda root_ca: [
        issue_cert(root_ca, purposes=SERVER_AND_CLIENT_AUTH, digest=hashes.SHA224())
    ],
    "below one that is no CA": lambda root_ca: issue_via_intermediate(root_ca, ca=False),
    "below one that does not say that it is a CA": lambda root_ca: issue_via_intermediate(
        root_ca, ca=None
    ),
    "below a CA that may not sign": lambda root_ca: issue_via_intermediate(
        root_ca, usages=("crl_sign",)
    ),
    "below an expired CA": lambda root_ca: issue_via_intermediate(root_ca, age=11),
    "below a CA for another purpose": lambda root_ca: issue_via_intermediate(
        root_ca, purposes=(ExtendedKeyUsageOID.CODE_SIGNING,)
    ),
    "below a CA for other names": lambda root_ca: issue_via_intermediate(
        root_ca, extra=x509.NameConstraints([x509.DNSName("example.com")], None)
    ),
    "too deep below a CA": issue_overlong_chain,
}


class HandshakeHarness:
    """A server and a client that trust ``root_ca``. Each shows the certificate that it is given."""

    def __init__(self, directory: Path, root_ca: CertificateWithKey, version: str) -> None:
        self._directory = directory
        self._version = version
        self._file_count = 0
        self._ca = self._write_pem_file(root_ca.pem)
        self._valid_chain = [issue_cert(root_ca, "good", purposes=SERVER_AND_CLIENT_AUTH)]
        self._server = self._create_credentials(self._valid_chain, accepting=True)
        self._client = self._create_credentials(self._valid_chain, accepting=False)

    def _write_pem_file(self, content: bytes) -> str:
        self._file_count += 1
        path = self._directory / f"{self._file_count}.pem"
        path.write_bytes(content)
        return str(path)

    def _create_credentials(self, chain: CertificateChain, *, accepting: bool) -> TlsCredentials:
        pem_path = self._write_pem_file(
            b"".join(cert.pem for cert in chain) + encode_private_key(chain[0].key)
        )
        tls_config = TlsConfig(pem_path, pem_path, self._ca, max_version=self._version)
        return TlsCredentials(tls_config, server_side=accepting)

    def present_client_chain(self, chain: CertificateChain) -> None:
        """Connect as a client with this certificate. Raises SSLError."""
        handshake_with_credentials(self._create_credentials(chain, accepting=False), self._server)

    def present_server_chain(self, chain: CertificateChain) -> None:
        handshake_with_credentials(self._client, self._create_credentials(chain, accepting=True))


@pytest.fixture
def root_ca() -> CertificateWithKey:
    return issue_cert(ca=True, usages=("key_cert_sign",))


@pytest.fixture(params=["TLS1.2", "TLS1.3"])
def harness(
    tmp_path: Path, root_ca: CertificateWithKey, request: pytest.FixtureRequest
) -> HandshakeHarness:
    return HandshakeHarness(tmp_path, root_ca, request.param)


@pytest.mark.parametrize("case", VALID_CHAINS)
def test_chain_signed_by_trusted_ca_is_accepted(
    harness: HandshakeHarness, root_ca: CertificateWithKey, case: str
) -> None:
    for _ in range(2):
        harness.present_client_chain(VALID_CHAINS[case](root_ca))
        harness.present_server_chain(VALID_CHAINS[case](root_ca))


@pytest.mark.parametrize("case", INVALID_CHAINS)
def test_invalid_chain_is_rejected(
    harness: HandshakeHarness, root_ca: CertificateWithKey, case: str
) -> None:
    chain = INVALID_CHAINS[case](root_ca)
    for present in (harness.present_client_chain, harness.present_server_chain):
        with pytest.raises(ssl.SSLCertVerificationError):
            present(chain)


def test_accepted_leaf_cannot_sign_other_certificates(
    harness: HandshakeHarness, root_ca: CertificateWithKey
) -> None:
    """The context trusts a certificate of its own accord now, but not what it has signed."""
    for leaf in (
        issue_cert(root_ca),
        issue_cert(root_ca, ca=False),
        issue_cert(root_ca, usages=("digital_signature",)),
    ):
        harness.present_client_chain([leaf])
        harness.present_server_chain([leaf])
        for forged in (
            issue_cert(leaf),
            issue_cert(leaf, "other"),
            issue_cert(leaf, "other", ca=True),
        ):
            for chain in ([forged], [forged, leaf]):
                for present in (harness.present_client_chain, harness.present_server_chain):
                    with pytest.raises(ssl.SSLCertVerificationError):
                        present(chain)


@async_test
async def test_cluster_forms_with_same_subject_certificates(
    tmp_path: Path, root_ca: CertificateWithKey
) -> None:
    """Each of them lets the others in, and is let in."""
    leaf = issue_cert(root_ca, usages=("digital_signature",), purposes=SERVER_AND_CLIENT_AUTH)
    pem_path, ca = tmp_path / "pair.pem", tmp_path / "ca.pem"
    pem_path.write_bytes(leaf.pem + encode_private_key(leaf.key))
    ca.write_bytes(root_ca.pem)
    url = "https://127.0.0.1:0"
    async with Cluster(
        3,
        unsafe_no_fsync=True,
        listen_peer_urls=url,
        initial_advertise_peer_urls=url,
        peer_cert_file=str(pem_path),
        peer_key_file=str(pem_path),
        peer_trusted_ca_file=str(ca),
        peer_client_cert_auth=True,
    ) as cluster:
        client = MemberClient(cluster.members[0].config)
        assert await client.put(b"k") > 1
        await client.close()


def test_context_is_replaced_when_certificate_limit_is_reached(
    harness: HandshakeHarness, root_ca: CertificateWithKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a context has learned is bounded, and forgotten in time."""
    monkeypatch.setattr(lookalikes, "MAX_ADDED_CERTIFICATES", 2)
    server = harness._server
    for _ in range(2):
        assert not server.reload_if_changed()
        chain = [issue_cert(root_ca)]
        for _ in range(3):
            harness.present_client_chain(chain)
    with pytest.raises(ssl.SSLCertVerificationError):
        harness.present_client_chain([issue_cert(root_ca)])
    assert server.reload_if_changed()
    harness.present_client_chain([issue_cert(root_ca)])
    assert not server.reload_if_changed()
