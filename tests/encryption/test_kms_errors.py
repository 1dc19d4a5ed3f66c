"""The KMS client's requests, and how it turns AWS errors into messages with advice."""

import socket
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3.session
import pytest
from botocore.config import Config
from botocore.exceptions import ConnectTimeoutError, NoRegionError, ReadTimeoutError
from botocore.stub import Stubber

from fencepost.encryption.kms import KmsClient, KmsRefusedError, KmsUnavailableError
from support.waiting import eventually

ALIAS = "alias/fencepost"
ARN = "arn:aws:kms:eu-west-1:123456789012:key/1234abcd-12ab-34cd-56ef-1234567890ab"
CONTEXT = {"fencepost:purpose": "payloads"}


@pytest.fixture(scope="module")
def session() -> Any:
    return boto3.session.Session("id", "secret", region_name="eu-west-1")


@pytest.fixture
def client(session: Any) -> Any:
    once = Config(retries={"total_max_attempts": 1})  # retries wait at random, for up to 15 s
    return session.client("kms", endpoint_url="http://127.0.0.1:1", config=once)


@pytest.fixture
def answers(client: Any) -> Iterator[Stubber]:
    with Stubber(client) as stubber:
        yield stubber
        stubber.assert_no_pending_responses()


def test_requests_carry_the_key_id_and_the_encryption_context(
    client: Any, answers: Stubber
) -> None:
    made = {"Plaintext": bytes(32), "KeyId": ARN}
    asked = {"KeyId": ALIAS, "EncryptionContext": CONTEXT}
    answers.add_response(
        "generate_data_key", {**made, "CiphertextBlob": b"wrapped"}, {**asked, "KeySpec": "AES_256"}
    )
    answers.add_response("decrypt", made, {**asked, "CiphertextBlob": b"wrapped"})
    kms = KmsClient(lambda _: client)
    found = kms.generate_data_key(ALIAS, CONTEXT)
    assert (found.key, found.wrapped, found.kms_key) == (bytes(32), b"wrapped", ARN)
    assert kms.unwrap_key(ALIAS, b"wrapped", CONTEXT) == bytes(32)
    assert "\\x00" not in repr(found)


def test_the_region_is_taken_from_a_key_arn(client: Any, answers: Stubber) -> None:
    regions = []

    def make_client(region: str | None) -> Any:
        regions.append(region)
        return client

    kms = KmsClient(make_client)
    for key in (ALIAS, ARN, ARN):
        answers.add_response("decrypt", {"Plaintext": b"k", "KeyId": ARN})
        kms.unwrap_key(key, b"wrapped", CONTEXT)
    assert regions == [None, "eu-west-1"]


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("AccessDeniedException", "allow this process's role kms:Decrypt on it"),
        ("DisabledException", "enable it"),
        ("IncorrectKeyException", "list that one too"),
        ("InvalidCiphertextException", "key in the database is invalid"),
        ("InvalidKeyUsageException", "name a symmetric key"),
        ("KMSInvalidStateException", "cancel its deletion"),
        ("NotFoundException", "no such key in this account and region"),
    ],
)
def test_a_key_error_raises_kms_refused_with_advice(
    client: Any, answers: Stubber, code: str, advice: str
) -> None:
    answers.add_client_error("decrypt", code, "User arn:aws:iam::1:user/x may not")
    with pytest.raises(KmsRefusedError, match=f"refuses Decrypt with {ALIAS} .{code}.") as told:
        KmsClient(lambda _: client).unwrap_key(ALIAS, b"wrapped", CONTEXT)
    assert advice in str(told.value)


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("ThrottlingException", "the service returned an error"),
        ("KMSInternalException", "the service returned an error"),
        ("KeyUnavailableException", "the service returned an error"),
        ("ExpiredTokenException", "renew the credentials"),
        ("UnrecognizedClientException", "correct the credentials"),
    ],
)
def test_a_service_or_credentials_error_raises_kms_unavailable(
    client: Any, answers: Stubber, code: str, advice: str
) -> None:
    answers.add_client_error("generate_data_key", code)
    with pytest.raises(KmsUnavailableError, match=f"is unavailable .{code}.: .*{advice}"):
        KmsClient(lambda _: client).generate_data_key(ALIAS, CONTEXT)


@pytest.mark.parametrize("fault", [ConnectTimeoutError, ReadTimeoutError])
def test_a_timeout_raises_kms_unavailable(client: Any, fault: type[Exception]) -> None:
    def fail(**_: object) -> None:
        raise fault(endpoint_url="https://kms")  # type: ignore[call-arg]  # botocore's

    client.meta.events.register("before-send.kms", fail)
    with pytest.raises(KmsUnavailableError, match=f"{fault.__name__}.: .*timeout on endpoint URL"):
        KmsClient(lambda _: client).generate_data_key(ALIAS, CONTEXT)


def test_the_error_for_a_missing_region_names_the_variable_to_set() -> None:
    def make_client(_: str | None) -> Any:
        raise NoRegionError

    with pytest.raises(
        KmsUnavailableError, match="set AWS_DEFAULT_REGION, or name the key by its ARN"
    ):
        KmsClient(make_client).generate_data_key(ALIAS, CONTEXT)


@pytest.fixture
def silent_aws(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Point every AWS client at a server that takes connections and answers nothing."""
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.getsockname()[1]}")
        monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
        yield
    # An abandoned request retries, which uses `random` and fails the next Hypothesis test.
    eventually(lambda: set(threading.enumerate()) <= before, within=30)


@pytest.mark.slow
@pytest.mark.usefixtures("silent_aws")
def test_a_hanging_credentials_request_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In Kubernetes on AWS, credentials come from AWS STS in exchange for a token."""
    (tmp_path / "token").write_text("token", encoding="utf-8")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", f"{tmp_path}/token")
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/fencepost")
    with pytest.raises(KmsUnavailableError, match="it took longer than"):
        KmsClient(limit=0.5).unwrap_key(ALIAS, b"wrapped", CONTEXT)


@pytest.mark.usefixtures("silent_aws")
def test_a_session_token_with_a_newline_does_not_leak_into_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "s3cret")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "s3cret\ntoken")
    with pytest.raises(KmsUnavailableError, match="newlines in the AWS credentials") as told:
        KmsClient().unwrap_key(ALIAS, b"wrapped", CONTEXT)
    assert "s3cret" not in "".join(traceback.format_exception(told.value))
