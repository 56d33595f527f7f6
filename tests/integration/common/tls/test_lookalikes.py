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

from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls import lookalikes
from kvorum.common.net.tls.rules import Rules
from kvorum.common.net.tls.selfsigned import PEM, names, private, usage
from kvorum.embed import Cluster
from tests.harness.embedded import Client, story
from tests.harness.handshakes import meet

pytestmark = pytest.mark.slow  # a large matrix of handshakes

SAME = "etcd"
BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


class Made(NamedTuple):
    """A certificate with its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(PEM)


def make(
    by: Made | None = None,
    name: str = SAME,
    *,
    ca: bool | None = None,
    limit: int | None = None,
    usages: tuple[str, ...] = (),
    purposes: tuple[x509.ObjectIdentifier, ...] = (),
    age: int = 1,
    names_key: bool = True,
    extra: x509.ExtensionType | None = None,
    digest: Any = None,
) -> Made:
    """A certificate as Go makes it: without the CA's key identifier where both names are the same.
    It is valid for ten days, and ``age`` days old."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    issuer = by.certificate.subject if by else subject
    begin = datetime.now(UTC) - timedelta(days=age)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(begin + timedelta(days=10))
        .add_extension(names(["localhost", "127.0.0.1"]), critical=False)
    )
    if ca is not None:
        builder = builder.add_extension(x509.BasicConstraints(ca, limit), critical=True)
    if by and issuer != subject and names_key:
        known = x509.AuthorityKeyIdentifier.from_issuer_public_key(by.key.public_key())
        builder = builder.add_extension(known, critical=False)
    if ca:
        own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        builder = builder.add_extension(own, critical=False)
    if usages:
        builder = builder.add_extension(usage(*usages), critical=True)
    if purposes:
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    if extra is not None:
        builder = builder.add_extension(extra, critical=False)
    return Made(builder.sign(by.key if by else key, digest or hashes.SHA256()), key)


Chain = list[Made]
"""The certificate of one side, and the CAs that it sends along."""


def below(root: Made, leaf: dict[str, Any] | None = None, **intermediate: Any) -> Chain:
    middle = make(root, **({"ca": True} | intermediate))
    return [make(middle, purposes=BOTH, **(leaf or {})), middle]


def too_deep(root: Made) -> Chain:
    """Two intermediate CAs, of which the upper one may only sign leaves."""
    upper = make(root, ca=True, limit=0)
    return [*below(upper), upper]


ACCEPTED: dict[str, Callable[[Made], Chain]] = {
    "as etcd's tests make them": lambda root: [
        make(root, usages=("digital_signature",), purposes=BOTH)
    ],
    "without extensions": lambda root: [make(root)],
    "all three names the same": below,
    "the intermediate CA's name": lambda root: below(root, {"name": "other"}, name="other"),
    "an intermediate CA with the root's name": lambda root: below(root, {"name": "leaf"}),
    "the same name for OpenSSL, and not for Go": lambda root: [make(root, SAME.upper())],
    "the root sent along": lambda root: [make(root, purposes=BOTH), root],
    "another name": lambda root: [make(root, "leaf", purposes=BOTH)],
    "another name, without the CA's key": lambda root: [make(root, "leaf", names_key=False)],
}

REFUSED: dict[str, Callable[[Made], Chain]] = {
    "self-signed": lambda root: [make(purposes=BOTH)],
    "by a CA of the same name": lambda root: [make(make(ca=True), purposes=BOTH)],
    "by a CA of the same name, sent along": lambda root: below(make(ca=True)),
    "expired": lambda root: [make(root, age=11, purposes=BOTH)],
    "not yet valid": lambda root: [make(root, age=-1, purposes=BOTH)],
    "for another purpose": lambda root: [make(root, purposes=(ExtendedKeyUsageOID.CODE_SIGNING,))],
    "a CA": lambda root: [make(root, ca=True, purposes=BOTH)],
    "one that may sign": lambda root: [
        make(root, usages=("digital_signature", "key_cert_sign"), purposes=BOTH)
    ],
    "with an unusual hash": lambda root: [make(root, purposes=BOTH, digest=hashes.SHA224())],
    "below one that is no CA": lambda root: below(root, ca=False),
    "below one that does not say that it is a CA": lambda root: below(root, ca=None),
    "below a CA that may not sign": lambda root: below(root, usages=("crl_sign",)),
    "below an expired CA": lambda root: below(root, age=11),
    "below a CA for another purpose": lambda root: below(
        root, purposes=(ExtendedKeyUsageOID.CODE_SIGNING,)
    ),
    "below a CA for other names": lambda root: below(
        root, extra=x509.NameConstraints([x509.DNSName("example.com")], None)
    ),
    "too deep below a CA": too_deep,
}


class Sides:
    """A server and a client that trust ``root``. Each shows the certificate that it is given."""

    def __init__(self, folder: Path, root: Made, version: str) -> None:
        self._folder = folder
        self._version = version
        self._files = 0
        self._ca = self._file(root.pem)
        self._good = [make(root, "good", purposes=BOTH)]
        self._server = self._credentials(self._good, accepting=True)
        self._client = self._credentials(self._good, accepting=False)

    def _file(self, content: bytes) -> str:
        self._files += 1
        path = self._folder / f"{self._files}.pem"
        path.write_bytes(content)
        return str(path)

    def _credentials(self, chain: Chain, *, accepting: bool) -> Credentials:
        pair = self._file(b"".join(made.pem for made in chain) + private(chain[0].key))
        rules = Rules(pair, pair, self._ca, max_version=self._version)
        return Credentials(rules, accepting=accepting)

    def show_client(self, chain: Chain) -> None:
        """Connect as a client with this certificate. Raises SSLError."""
        meet(self._credentials(chain, accepting=False), self._server)

    def show_server(self, chain: Chain) -> None:
        meet(self._client, self._credentials(chain, accepting=True))


@pytest.fixture
def root() -> Made:
    return make(ca=True, usages=("key_cert_sign",))


@pytest.fixture(params=["TLS1.2", "TLS1.3"])
def sides(tmp_path: Path, root: Made, request: pytest.FixtureRequest) -> Sides:
    return Sides(tmp_path, root, request.param)


@pytest.mark.parametrize("case", ACCEPTED)
def test_a_trusted_ca_has_signed_it(sides: Sides, root: Made, case: str) -> None:
    for _ in range(2):
        sides.show_client(ACCEPTED[case](root))
        sides.show_server(ACCEPTED[case](root))


@pytest.mark.parametrize("case", REFUSED)
def test_everybody_else_is_refused(sides: Sides, root: Made, case: str) -> None:
    chain = REFUSED[case](root)
    for show in (sides.show_client, sides.show_server):
        with pytest.raises(ssl.SSLCertVerificationError):
            show(chain)


def test_who_was_let_in_cannot_sign_for_others(sides: Sides, root: Made) -> None:
    """The context trusts a certificate of its own accord now, but not what it has signed."""
    for leaf in (make(root), make(root, ca=False), make(root, usages=("digital_signature",))):
        sides.show_client([leaf])
        sides.show_server([leaf])
        for forged in (make(leaf), make(leaf, "other"), make(leaf, "other", ca=True)):
            for chain in ([forged], [forged, leaf]):
                for show in (sides.show_client, sides.show_server):
                    with pytest.raises(ssl.SSLCertVerificationError):
                        show(chain)


@story
async def test_members_find_each_other(tmp_path: Path, root: Made) -> None:
    """Each of them lets the others in, and is let in."""
    own = make(root, usages=("digital_signature",), purposes=BOTH)
    pair, ca = tmp_path / "pair.pem", tmp_path / "ca.pem"
    pair.write_bytes(own.pem + private(own.key))
    ca.write_bytes(root.pem)
    url = "https://127.0.0.1:0"
    async with Cluster(
        3,
        unsafe_no_fsync=True,
        listen_peer_urls=url,
        initial_advertise_peer_urls=url,
        peer_cert_file=str(pair),
        peer_key_file=str(pair),
        peer_trusted_ca_file=str(ca),
        peer_client_cert_auth=True,
    ) as cluster:
        client = Client(cluster.members[0].config)
        assert await client.put(b"k") > 1
        await client.close()


def test_contexts_are_renewed(sides: Sides, root: Made, monkeypatch: pytest.MonkeyPatch) -> None:
    """What a context has learned is bounded, and forgotten in time."""
    monkeypatch.setattr(lookalikes, "MAX_ADDED", 2)
    server = sides._server
    for _ in range(2):
        assert not server.look()
        known = [make(root)]
        for _ in range(3):
            sides.show_client(known)
    with pytest.raises(ssl.SSLCertVerificationError):
        sides.show_client([make(root)])
    assert server.look()
    sides.show_client([make(root)])
    assert not server.look()
