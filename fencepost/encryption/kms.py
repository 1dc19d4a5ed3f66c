"""Keys that are stored in the database, wrapped by AWS KMS.

A process unwraps each key on first use and keeps it in memory. KMS is called at startup and after a
rotation, never per event, so it may be unavailable in between.
"""

import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol

from fencepost.errors import DatabaseUnavailableError, KeyUnavailableError, SettingsError

log = logging.getLogger(__name__)

Boto3KmsClient = Any  # a boto3 KMS client; boto3 has no type hints

KeyPurpose = Literal["payloads", "endpoints"]
"""What a keyring encrypts. Producers get the payload keys, but never the endpoint keys."""

SETTING_NAME_BY_PURPOSE: Final[Mapping[KeyPurpose, str]] = MappingProxyType(
    {"payloads": "FENCEPOST_KEYS", "endpoints": "FENCEPOST_ENDPOINT_KEYS"}
)

_CONNECT_TIMEOUT_SECONDS: Final = 2
_READ_TIMEOUT_SECONDS: Final = 3
_MAX_CALL_ATTEMPTS: Final = 2
_TOTAL_CALL_TIMEOUT_SECONDS: Final = (
    10  # includes fetching credentials from AWS STS or another program
)
_KEY_REFRESH_INTERVAL_SECONDS: Final = 300.0  # how often to check for a rotated key
# After a failure, KMS is not called for this long. Otherwise every dashboard page and every batch
# of a worker would wait for a failing call.
_FAILURE_BACKOFF_SECONDS: Final = 5.0
_PREFETCH_RETRY_TIMEOUT_SECONDS: Final = (
    1.0  # how long ``prefetch_keys`` waits when it retries a key that failed to load
)

_HINT_BY_REFUSAL_CODE: Final = MappingProxyType(
    {
        "AccessDeniedException": "allow this process's role kms:{action} on it",
        "DisabledException": "it is disabled: enable it",
        "IncorrectKeyException": "a different key wrapped this: list that one too",
        "InvalidCiphertextException": "the wrapped key in the database is invalid",
        "InvalidKeyUsageException": "it is not for encryption: name a symmetric key",
        "KMSInvalidStateException": "it is being deleted or not ready: cancel its deletion",
        "NotFoundException": "there is no such key in this account and region",
    }
)
"""Advice for each KMS error code about a key. Any other error counts as KMS being unavailable."""

_HINT_BY_UNAVAILABLE_CODE: Final = MappingProxyType(
    {
        "ExpiredTokenException": "renew the credentials of this process",
        "InvalidSignatureException": "correct the credentials of this process, or its clock",
        "NoCredentialsError": "give this process a role, or credentials",
        "NoRegionError": "set AWS_DEFAULT_REGION, or name the key by its ARN",
        "UnrecognizedClientException": "correct the credentials of this process",
    }
)


class KmsUnavailableError(KeyUnavailableError):
    """AWS KMS is unavailable. A later attempt may succeed."""


class KmsRefusedError(KeyUnavailableError):
    """AWS KMS refused to use this key. The message says how to fix it."""


@dataclass(frozen=True, slots=True)
class StoredWrappedKey:
    """A stored key. ``number`` increases per purpose, and ``kms_key`` is the wrapping key's ARN."""

    id: str
    number: int
    kms_key: str
    wrapped: bytes = field(repr=False)


class WrappedKeyStore(Protocol):
    """Storage for wrapped keys."""

    def read(self, purpose: KeyPurpose) -> Sequence[StoredWrappedKey]:
        """Return all keys for a purpose, newest first."""

    def add(self, purpose: KeyPurpose, key: StoredWrappedKey) -> bool:
        """Store a key permanently. Return False if its number is already taken."""


@dataclass(frozen=True, slots=True)
class GeneratedDataKey:
    """A new 32-byte key, its wrapped form, and the ARN of the KMS key that wraps it."""

    key: bytes = field(repr=False)
    wrapped: bytes = field(repr=False)
    kms_key: str


class KmsClient:
    """AWS KMS client that raises KmsUnavailableError or KmsRefusedError on failure.

    Credentials come from the AWS environment, as does the region unless the key is an ARN. Calls
    time out after ``limit`` seconds because producers make them inside a transaction. Slow
    credentials keep loading in the background for the next call.
    """

    def __init__(
        self,
        make_client: Callable[[str | None], Boto3KmsClient] | None = None,
        *,
        limit: float = _TOTAL_CALL_TIMEOUT_SECONDS,
    ) -> None:
        self._make_client = make_client or _make_client
        self._timeout_seconds = limit
        self._clients: dict[str | None, Boto3KmsClient] = {}

    def generate_data_key(self, kms_key: str, context: Mapping[str, str]) -> GeneratedDataKey:
        """Generate a key that is bound to ``context``. Requires kms:GenerateDataKey."""
        response = self._call_api("GenerateDataKey", kms_key, context, KeySpec="AES_256")
        return GeneratedDataKey(
            response["Plaintext"], response["CiphertextBlob"], response["KeyId"]
        )

    def unwrap_key(self, kms_key: str, wrapped: bytes, context: Mapping[str, str]) -> bytes:
        """Decrypt a wrapped key. Requires kms:Decrypt."""
        # Name the KMS key explicitly, or KMS would accept a blob wrapped by anyone's key.
        response = self._call_api("Decrypt", kms_key, context, CiphertextBlob=wrapped)
        return bytes(response["Plaintext"])

    def _call_api(
        self,
        action: Literal["Decrypt", "GenerateDataKey"],
        kms_key: str,
        context: Mapping[str, str],
        **options: object,
    ) -> Mapping[str, Any]:
        exceptions = _import_boto3()[1].exceptions
        region = kms_key.split(":")[3] if kms_key.startswith("arn:") else None

        def request() -> Mapping[str, Any]:
            if region not in self._clients:
                self._clients[region] = self._make_client(region)
            client = self._clients[region]
            call = client.decrypt if action == "Decrypt" else client.generate_data_key
            response: Mapping[str, Any] = call(
                KeyId=kms_key, EncryptionContext=dict(context), **options
            )
            return response

        try:
            return _run_in_daemon_thread(request).result(self._timeout_seconds)
        except TimeoutError:
            raise _unavailable_error(
                "no answer", f"it took longer than {self._timeout_seconds:g} s"
            ) from None
        except exceptions.ClientError as error:
            code = error.response["Error"]["Code"]
            if code not in _HINT_BY_REFUSAL_CODE:
                raise _unavailable_error(code, "the service returned an error") from error
            hint = _HINT_BY_REFUSAL_CODE[code].format(action=action)
            raise KmsRefusedError(
                f"AWS KMS refuses {action} with {kms_key} ({code}): {hint}"
            ) from error
        except exceptions.BotoCoreError as error:
            if type(error) is exceptions.HTTPClientError:
                # Leave out this error's message, because it may include credentials.
                hint = "the request could not be made: look for newlines in the AWS credentials"
                raise _unavailable_error("HTTPClientError", hint) from None
            raise _unavailable_error(type(error).__name__, " ".join(str(error).split())) from error


def _unavailable_error(code: str, detail: str) -> KmsUnavailableError:
    return KmsUnavailableError(
        f"AWS KMS is unavailable ({code}): {_HINT_BY_UNAVAILABLE_CODE.get(code, detail)}"
    )


def _run_in_daemon_thread[T](call: Callable[[], T]) -> Future[T]:
    """Run a function in a daemon thread, which may outlive the caller."""
    future: Future[T] = Future()

    def resolve_future() -> None:
        try:
            future.set_result(call())
        except Exception as error:  # noqa: BLE001 - the future raises it in the caller
            future.set_exception(error)

    threading.Thread(target=resolve_future, name="fencepost kms", daemon=True).start()
    return future


def _make_client(region: str | None) -> Boto3KmsClient:
    boto3, botocore = _import_boto3()
    config = botocore.config.Config(
        connect_timeout=_CONNECT_TIMEOUT_SECONDS,
        read_timeout=_READ_TIMEOUT_SECONDS,
        retries={"mode": "standard", "total_max_attempts": _MAX_CALL_ATTEMPTS},
    )
    session = botocore.session.get_session()
    session.set_default_client_config(config)  # the timeouts then also apply to AWS STS calls
    return boto3.session.Session(botocore_session=session).client("kms", region_name=region)


def _import_boto3() -> tuple[Any, Any]:
    try:
        import boto3.session  # noqa: PLC0415 - optional, and slow to import
        import botocore.config  # noqa: PLC0415
        import botocore.exceptions  # noqa: PLC0415
        import botocore.session  # noqa: PLC0415
    except ImportError as error:
        raise SettingsError("keys in AWS KMS need boto3: pip install 'fencepost[kms]'") from error
    return boto3, botocore


class KmsKeyCache:
    """The KMS-wrapped keys of one setting. The first of ``kms_keys`` wraps new keys.

    Producers have no key store (``key_store``). They read the keys themselves and call
    ``load_stored_keys``. A process that uses keys inside transactions calls ``prefetch_keys``
    before each transaction.
    """

    def __init__(
        self,
        kms_keys: Sequence[str],
        purpose: KeyPurpose,
        *,
        kms: KmsClient,
        key_store: WrappedKeyStore | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kms_keys = tuple(kms_keys)
        self._purpose: KeyPurpose = purpose
        self._kms = kms
        self._store = key_store
        self._clock = clock
        self._lock = threading.RLock()
        self._unwrapped_keys: dict[str, bytes] = {}
        # Ids of the loaded keys that were wrapped by ``kms_keys[0]``. Only they may seal.
        self._primary_key_ids: set[str] = set()
        self._sealing_key: StoredWrappedKey | None = (
            None  # the key that seals: the newest one wrapped by ``kms_keys[0]``
        )
        self._refresh_at = clock()
        self._prefetching: Future[None] | None = None
        self._is_prefetched = False
        self._missed_key_ids: set[str] = set()  # ids of keys that a caller needed but could not get
        self._failures: dict[str | None, tuple[float, str]] = {}
        """When to retry, and the error, by key id. None stands for an outage or no sealing key."""

    @property
    def purpose(self) -> KeyPurpose:
        """What the keys encrypt."""
        return self._purpose

    @property
    def load_error(self) -> str | None:
        """The reason why new keys cannot be loaded, or None."""
        return self._failures[None][1] if None in self._failures else None

    @property
    def loaded_key_ids(self) -> tuple[str, ...]:
        """The ids of the loaded keys, sealing key first."""
        first = () if self._sealing_key is None else (self._sealing_key.id,)
        return (*first, *(key_id for key_id in self._unwrapped_keys if key_id not in first))

    @property
    def needs_load_before_sealing(self) -> bool:
        """Whether ``load_stored_keys`` should be called before sealing."""
        return self._store is None and self._should_refresh(None)

    def load_stored_keys(self, stored: Sequence[StoredWrappedKey]) -> None:
        """Unwrap any new keys. Keys that are already loaded are kept, even on failure."""
        self._refresh_keys_if_due(lambda _: stored, None)

    def prefetch_keys(self, wanted: Sequence[str | None]) -> None:
        """Load the keys with these ids. None stands for the sealing key.

        After the first call, only this method refreshes keys and retries failures. It waits only
        briefly for a retry, which continues in the background, because the caller may not need the
        key.
        """
        self._is_prefetched = True
        # Keys wrapped by a retired KMS key fail forever, so retry a failed key only if a caller
        # has actually tried to use it.
        unneeded_ids = set(self._failures) - self._missed_key_ids - {None}
        due_ids = [
            each for each in wanted if each not in unneeded_ids and self._should_refresh(each)
        ]
        store = self._store
        if store is None or not due_ids:
            return

        def refresh_due_keys() -> None:
            for each in due_ids:
                self._refresh_keys_if_due(store.read, each)

        is_retry = all(map(self._has_load_failed, due_ids))
        future = self._prefetching
        if future is None or future.done():
            future = self._prefetching = _run_in_daemon_thread(refresh_due_keys)
        timeout = _PREFETCH_RETRY_TIMEOUT_SECONDS if is_retry else None
        if wait([future], timeout).done:
            future.result()

    def sealing_key_id(self) -> str:
        """Return the newest key id under the first KMS key, or raise KeyUnavailableError."""
        self._load_on_demand(None)
        if self._sealing_key is None:
            raise KeyUnavailableError(self.load_error or "this process has not read its keys yet")
        return self._sealing_key.id

    def get_key(self, key_id: str) -> bytes:
        """Return a key, loading it if necessary, or raise KeyUnavailableError."""
        self._load_on_demand(key_id)
        if key_id not in self._unwrapped_keys:
            self._missed_key_ids.add(key_id)
            _, why = self._failures.get(key_id) or self._failures.get(None) or (0, "put it back")
            raise KeyUnavailableError(f"key {key_id} sealed this and is not here: {why}")
        return self._unwrapped_keys[key_id]

    def rotate_sealing_key(self) -> str:
        """Create a new sealing key and return its id. On failure, the old key stays in use."""
        if self._store is None:
            raise ValueError("a producer's keyring cannot create keys")
        with self._lock:
            self._create_key(self._store, self._store.read(self._purpose), {})
            return self.sealing_key_id()

    def _load_on_demand(self, missing: str | None) -> None:
        """Load a key that is missing or stale, unless ``prefetch_keys`` is responsible for it.

        Once ``prefetch_keys`` has been called, this loads only keys that were never tried.
        """
        if self._store is None or not self._should_refresh(missing):
            return
        is_cached = missing is None and self._sealing_key is not None
        if not (self._is_prefetched and (is_cached or self._has_load_failed(missing))):
            self._refresh_keys_if_due(self._store.read, missing)

    def _has_load_failed(self, missing: str | None) -> bool:
        return None in self._failures or missing in self._failures

    def _should_refresh(self, missing: str | None) -> bool:
        """Return whether a key is missing or the cache is stale, and no retry pause is active."""
        now = self._clock()
        is_current = now < self._refresh_at if missing is None else missing in self._unwrapped_keys
        if is_current:
            return False
        return all(now >= self._failures.get(what, (now,))[0] for what in (None, missing))

    def _refresh_keys_if_due(
        self, read: Callable[[KeyPurpose], Sequence[StoredWrappedKey]], missing: str | None
    ) -> None:
        with self._lock:
            if not self._should_refresh(missing):
                return  # another thread refreshed the keys while this one waited for the lock
            try:
                self._unwrap_and_pick_sealing_key(
                    self._store_sealing_key_if_lost(read(self._purpose)), missing
                )
            except (KmsUnavailableError, DatabaseUnavailableError) as error:
                self._record_load_failure(None, str(error))
            except KeyUnavailableError as error:
                self._record_load_failure(missing, str(error))
            else:
                if self._failures.pop(None, None):
                    log.info("keys.available purpose=%s", self._purpose)
                self._refresh_at = self._clock() + _KEY_REFRESH_INTERVAL_SECONDS

    def _record_load_failure(self, missing: str | None, why: str) -> None:
        if self._failures.get(missing, (0, ""))[1] != why:
            log.warning("keys.unavailable purpose=%s key=%s error=%s", self._purpose, missing, why)
        self._failures[missing] = (self._clock() + _FAILURE_BACKOFF_SECONDS, why)

    def _store_sealing_key_if_lost(
        self, stored: Sequence[StoredWrappedKey]
    ) -> Sequence[StoredWrappedKey]:
        """Store the sealing key again if a failover or a restored backup has lost it.

        Otherwise other processes could never decrypt the data that it sealed since.
        """
        sealing_key = self._sealing_key
        if (
            self._store is None
            or sealing_key is None
            or any(entry.id == sealing_key.id for entry in stored)
        ):
            return stored
        self._store.add(self._purpose, replace(sealing_key, number=_next_key_number(stored)))
        return self._store.read(self._purpose)

    def _unwrap_and_pick_sealing_key(
        self, stored: Sequence[StoredWrappedKey], missing: str | None
    ) -> None:
        """Unwrap newer keys and the missing one, then choose the sealing key."""
        refused = self._unwrap_new_and_requested_keys(stored, missing)
        if missing is not None and missing not in self._unwrapped_keys:
            raise KeyUnavailableError("it is neither in the settings nor in the database")
        self._sealing_key = next(
            (entry for entry in stored if entry.id in self._primary_key_ids), None
        )
        if self._sealing_key is None and missing is None:
            if self._store is None:
                detail = "; ".join(map(str, refused.values()))
                raise KeyUnavailableError(
                    detail or "no key was made yet: start a worker, which makes one"
                )
            self._create_key(self._store, stored, refused)

    def _unwrap_new_and_requested_keys(
        self, stored: Sequence[StoredWrappedKey], missing: str | None
    ) -> dict[str, KmsRefusedError]:
        """Unwrap the newer keys and ``missing``, and return KMS's refusals by KMS key.

        If KMS refuses ``missing``, the error is raised instead.
        """
        newest_number = 0 if self._sealing_key is None else self._sealing_key.number
        refused: dict[str, KmsRefusedError] = {}
        for entry in stored:
            if entry.id not in self._unwrapped_keys and (
                entry.number > newest_number or entry.id == missing
            ):
                try:
                    self._unwrap_key(entry)
                except KmsRefusedError as error:
                    refused[entry.kms_key] = error
                    if entry.id == missing:
                        raise
        return refused

    def _unwrap_key(self, entry: StoredWrappedKey) -> None:
        refusals = []
        for kms_key in self._kms_keys:
            try:
                key = self._kms.unwrap_key(
                    kms_key, entry.wrapped, self._encryption_context(entry.id)
                )
            except KmsRefusedError as error:
                refusals.append(str(error))
            else:
                self._unwrapped_keys[entry.id] = key
                if kms_key == self._kms_keys[0]:
                    self._primary_key_ids.add(entry.id)
                return
        raise KmsRefusedError("; ".join(refusals))

    def _create_key(
        self,
        key_store: WrappedKeyStore,
        stored: Sequence[StoredWrappedKey],
        refused: Mapping[str, KmsRefusedError],
    ) -> None:
        """Create a key under the first KMS key. Raise if KMS has refused to decrypt with that."""
        key_id = f"kms-{secrets.token_hex(4)}"
        try:
            data_key = self._kms.generate_data_key(
                self._kms_keys[0], self._encryption_context(key_id)
            )
        except KmsRefusedError as error:
            raise next(iter(refused.values()), error) from error
        if data_key.kms_key in refused:
            raise refused[data_key.kms_key]
        entry = StoredWrappedKey(
            key_id, _next_key_number(stored), data_key.kms_key, data_key.wrapped
        )
        if key_store.add(self._purpose, entry):
            self._unwrapped_keys[key_id] = data_key.key
            self._primary_key_ids.add(key_id)
            self._sealing_key = entry
        else:  # another process stored a new key first, so use that key
            self._unwrap_and_pick_sealing_key(key_store.read(self._purpose), None)

    def _encryption_context(self, key_id: str) -> Mapping[str, str]:
        """Return the encryption context, which KMS enforces, logs and exposes to policies."""
        return {"fencepost:purpose": self._purpose, "fencepost:key": key_id}


def _next_key_number(stored: Sequence[StoredWrappedKey]) -> int:
    return stored[0].number + 1 if stored else 1
