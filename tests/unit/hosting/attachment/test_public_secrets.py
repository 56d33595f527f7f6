"""Which secrets keep a new cluster from being created."""

from __future__ import annotations

import base64
import os
import random
from pathlib import Path

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._hosting.attachment.public_secrets import find_password_problem
from kvorum.embed import api

SECRET = "Zq8mW1xKp0LrT7vYc3NbH5sD"
TEMPLATES = [
    "$(openssl rand -base64 24)",
    "${KVORUM_CLUSTER_SECRET}",
    "$KVORUM_CLUSTER_SECRET",
    "$kvorum_cluster_secret2",
    "{{ vault_cluster_secret }}",
    "{{vault_cluster_secret}}",
    __file__,
]
OTHER_PUBLIC_TEXTS = [
    "`openssl rand -base64 24`",
    "{kvorum_cluster_secret}",
    "%KVORUM_CLUSTER_SECRET%",
    "<your-cluster-secret-here>",
    "op://prod/kvorum/cluster-secret",
    "ENC[AES256_GCM,data:Tr7oWk1Zq8m=,type:str]",
    "/run/secrets/kvorum_cluster_secret",
    "put\u00a0your\u00a0own\u00a0secret\u00a0here",
    "$ANSIBLE_VAULT;1.1;AES256\n62313365396662343061393464336163383764373764613633653634306231",
    f"{__file__}\n",
]


def find_problem(secret: str | bytes, *fallbacks: str | bytes) -> str:
    options = api.build_join_options(
        "a", secret, "data", None, members=1, replace_after=60, create=True
    )
    return api.add_fallback_secrets(options, iter(fallbacks)).secret_problem


@pytest.mark.parametrize("text", TEMPLATES + OTHER_PUBLIC_TEXTS)
def test_public_text_is_a_problem_unless_it_is_meant(text: str) -> None:
    assert find_problem(text, SECRET).startswith("the secret ")
    assert find_problem(SECRET, text, SECRET).startswith("a fallback secret ")
    assert text.strip() not in find_problem(text)
    assert not find_problem(text.encode(), f"kvorum-exact:{text}")


def test_paths_are_those_of_the_application(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    paths = [name := "kvorum-cluster-secret.txt", f"./{name}", f"~/{name}"]
    assert not any(map(find_problem, paths))
    (tmp_path / name).touch()
    assert all(map(find_problem, paths))


@parametrize_seeds(2)
def test_generated_secrets_pass(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        data = rng.randbytes(32)
        encoded = base64.b64encode(data[:24]).decode()
        texts = [encoded, f"/{encoded[1:]}\n", base64.urlsafe_b64encode(data).decode(), data.hex()]
        assert not find_problem(*texts)
        assert not any(find_password_problem("it", text) for text in texts)
        assert not find_problem(os.fsdecode(b"\xff$ " + data))  # a line of a binary file


def test_passwords_may_have_spaces_and_dollar_signs() -> None:
    assert all(find_password_problem("it", text) for text in TEMPLATES)
    for password in ("", "pa$$word", "$ecret", "correct horse battery staple", "a{b}c", "/", "."):
        assert not find_password_problem("it", password)
