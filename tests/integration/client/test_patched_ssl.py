"""Only the given CA counts, whatever has replaced the classes of the ssl module."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import MemberFactory

pytestmark = pytest.mark.realtime

TRUSTSTORE = "import truststore; truststore.inject_into_ssl()\n"
GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
IMPORT = "import kvorum._wire.net.tls_credentials\n"
SCRIPT = """
import ssl, sys
from kvorum import Client, Error

url, ca, other_ca = sys.argv[1:]
choices = [{"cacert": ca}]
if "gevent" not in sys.modules:  # truststore's own contexts do not work with it
    choices.append({"tls": truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)})
for options in choices:
    with Client(url, timeout=60, **options) as db, db.lock("lock"):
        db.put("key", "value")
with Client(url, timeout=60, cacert=other_ca) as db:
    for call in db.revision, db.lease().acquire:
        try:
            call()
        except Error as error:
            print("does not trust" in str(error))
"""


@pytest.mark.parametrize(
    "patches",
    [TRUSTSTORE, IMPORT + TRUSTSTORE, TRUSTSTORE + GEVENT, GEVENT + TRUSTSTORE],
    ids=["first", "late", "before gevent", "after gevent"],
)
def test_truststore(members: MemberFactory, kvorum: Path, tmp_path: Path, patches: str) -> None:
    ca, other = CertificateAuthority(tmp_path), CertificateAuthority(tmp_path, "other")
    pair, url = ca.issue("server"), f"https://127.0.0.1:{free_port()}"
    (tmp_path / "sitecustomize.py").write_text(TRUSTSTORE)  # as pip-system-certs does
    member = members(kvorum, env={"PYTHONPATH": str(tmp_path)})
    member.flags += [f"--cert-file={pair.cert}", f"--key-file={pair.key}"]
    member.flags += [f"--listen-client-urls=http://{member.endpoint},{url}"]
    member.start()
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", patches + SCRIPT, url, ca.ca_file, other.ca_file],
        env=os.environ | {"SSL_CERT_FILE": ca.ca_file},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stdout == "True\nTrue\n", result.stderr
