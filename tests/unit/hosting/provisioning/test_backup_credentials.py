"""Tests for which of a shell's variables are saved for an archive, and which ones then apply."""

from __future__ import annotations

import os
import random
from pathlib import Path
from unittest import mock

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._hosting.provisioning import backup_credentials as credentials
from kvorum._hosting.provisioning.member_dir import MemberDir

S3_KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
AZURE_APP = {"AZURE_CLIENT_ID": "app", "AZURE_TENANT_ID": "tenant"}
LASTING = {
    "s3://b": [S3_KEYS],
    "gs://b": [{"GOOGLE_SERVICE_ACCOUNT": "/key.json"}, {"GOOGLE_SERVICE_ACCOUNT_KEY": '{"a": 1}'}],
    "az://b": [
        {"AZURE_STORAGE_ACCOUNT_KEY": "key"},
        {"AZURE_STORAGE_SAS_TOKEN": "sv=1&se=2999-01-01T00%3A00Z&sig=x"},
        AZURE_APP | {"AZURE_CLIENT_SECRET": "secret"},
        {"AZURE_CLIENT_ID": "managed identity"},
    ],
}
TEMPORARY = {
    "s3://b": [
        S3_KEYS | {"AWS_SESSION_TOKEN": "token"},
        S3_KEYS | {"AWS_TOKEN": "token"},
        {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://127.0.0.1/container"},
        {"AWS_ROLE_ARN": "role", "AWS_WEB_IDENTITY_TOKEN_FILE": "/token"},
    ],
    "gs://b": [{"GOOGLE_BEARER_TOKEN": "token"}],
    "az://b": [
        {"AZURE_STORAGE_TOKEN": "token"},
        {"AZURE_STORAGE_SAS_KEY": "?se=2020-01-01&sig=x"},
        AZURE_APP | {"AZURE_FEDERATED_TOKEN_FILE": "/token"},
    ],
}
UNRELATED = {"AWS_BEARER_TOKEN_BEDROCK": "a", "GOOGLE_API_KEY": "b", "AZURE_OPENAI_KEY": "c"}

restores_environment = mock.patch.dict(os.environ)


@pytest.fixture
def member_dir(tmp_path: Path) -> MemberDir:
    return MemberDir(str(tmp_path))


def set_shell(variables: dict[str, str]) -> None:
    os.environ.clear()
    os.environ.update(variables)


def save_from_shell(member_dir: MemberDir, url: str) -> dict[str, str]:
    saved = credentials.load_credentials(member_dir)
    chosen = credentials.choose_credentials(url, saved, is_same_archive=True)
    credentials.save_credentials(member_dir, chosen)
    return credentials.load_credentials(member_dir)


@parametrize_seeds(30)
@restores_environment
def test_last_lasting_login_applies_as_a_whole(member_dir: MemberDir, seed: int) -> None:
    rng = random.Random(seed)
    url, expected = rng.choice(list(LASTING)), dict[str, str]()
    others = UNRELATED | rng.choice(LASTING[rng.choice([one for one in LASTING if one != url])])
    for _ in range(10):
        login = rng.choice([{}, *LASTING[url], *TEMPORARY[url]])
        set_shell(login | others)
        note = credentials.describe_temporary_login(url)
        assert bool(note) == (login in TEMPORARY[url])
        if rng.random() < 0.5:
            expected = login if login in LASTING[url] else expected
            assert save_from_shell(member_dir, url) == expected
        credentials.export_backup_credentials(member_dir)
        assert os.environ == (expected or login) | others


@restores_environment
def test_saved_keys_are_only_used_with_the_saved_endpoint(member_dir: MemberDir) -> None:
    for saved in (S3_KEYS, S3_KEYS | {"AWS_ENDPOINT": "https://saved"}):
        credentials.save_credentials(member_dir, saved)
        set_shell({"AWS_ENDPOINT_URL_S3": "https://other"})
        credentials.export_backup_credentials(member_dir)
        assert os.environ == saved


@restores_environment
def test_new_keys_keep_the_other_settings(member_dir: MemberDir) -> None:
    settings = {"AWS_ENDPOINT_URL": "https://store", "AWS_CA_BUNDLE": os.path.abspath("ca.pem")}
    set_shell(S3_KEYS | settings | {"AWS_CA_BUNDLE": "ca.pem", "AWS_SESSION_TOKEN": ""})
    assert save_from_shell(member_dir, "s3://b") == S3_KEYS | settings
    set_shell(keys := dict.fromkeys(S3_KEYS, "new"))
    assert save_from_shell(member_dir, "s3://b") == keys | settings
    assert os.stat(member_dir.backup_env_file).st_mode & 0o777 == 0o600
    assert save_from_shell(member_dir, "file:///backups") == {}


def test_file_with_too_much_is_cleaned(member_dir: MemberDir) -> None:
    extra = UNRELATED | TEMPORARY["s3://b"][2] | {"PATH": "/tmp"}
    path = Path(member_dir.backup_env_file)
    path.write_text("".join(f"{name}={text}\n" for name, text in (extra | S3_KEYS).items()))
    assert credentials.load_credentials(member_dir) == S3_KEYS
    assert credentials.delete_unused_credentials(member_dir) == sorted(extra)
    assert path.read_text() == "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\n"
    assert credentials.delete_unused_credentials(member_dir) == []


def test_key_is_kept_beside_a_token_that_it_does_not_need(member_dir: MemberDir) -> None:
    for url in ("gs://b", "az://b"):
        credentials.save_credentials(member_dir, LASTING[url][0] | TEMPORARY[url][0])
        assert credentials.load_credentials(member_dir) == LASTING[url][0]


def test_value_cannot_add_a_line(member_dir: MemberDir) -> None:
    credentials.save_credentials(member_dir, {"AWS_REGION": "a\rAWS_ENDPOINT=b\nAWS_ALLOW_HTTP=1"})
    assert list(credentials.load_credentials(member_dir)) == ["AWS_REGION"]
