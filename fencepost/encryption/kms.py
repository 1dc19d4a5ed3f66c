"""AWS KMS: it makes the keys that lie wrapped in the database, and unwraps them."""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final, Literal, Protocol, TypeVar

from fencepost.errors import DatabaseUnavailableError, KeyUnavailableError, SettingsError

_T = TypeVar("_T")

Client = Any
"""Of boto3, which has no types."""

_CONNECT_SECONDS: Final = 2
_READ_SECONDS: Final = 3
_TRIES: Final = 2
_LIMIT_SECONDS: Final = 10
"""Of a call with all that precedes it: credentials may come from AWS STS or another program."""

_MENDS: Final = MappingProxyType(
    {
        "AccessDeniedException": "allow this process's role kms:{action} on it",
        "DisabledException": "it is disabled: enable it",
        "IncorrectKeyException": "another key has wrapped this: name that one too",
        "InvalidCiphertextException": "what lies in the database is not what it wrapped",
        "InvalidKeyUsageException": "it is not for encryption: name a symmetric key",
        "KMSInvalidStateException": "it is being deleted or not ready: cancel its deletion",
        "NotFoundException": "there is no such key in this account and region",
    }
)
"""What KMS says of a key, and what to do about it. All else it says of itself, or of us:"""

_OF_US: Final = MappingProxyType(
    {
        "ExpiredTokenException": "renew the credentials of this process",
        "InvalidSignatureException": "correct the credentials of this process, or its clock",
        "NoCredentialsError": "give this process a role, or credentials",
        "NoRegionError": "set AWS_DEFAULT_REGION, or name the key by its ARN",
        "UnrecognizedClientException": "correct the credentials of this process",
    }
)


class KmsAwayError(KeyUnavailableError):
    """AWS KMS cannot be asked anything right now; the message says why."""


class KmsRefusedError(KeyUnavailableError):
    """AWS KMS does not do this with this key; the message says what to do."""


@dataclass(frozen=True, slots=True)
class Made:
    """A fresh key.

    Attributes:
        key: 32 bytes.
        wrapped: the same, as only KMS can read it.
        kms_key: the ARN of the key that wraps it.
    """

    key: bytes = field(repr=False)
    wrapped: bytes = field(repr=False)
    kms_key: str


class Kms:
    """Keys in AWS KMS, asked with the region and the credentials of the usual AWS environment.

    An ARN brings its own region.

    Args:
        make_client: for a region, None being the environment's.
        limit: seconds that a call may take, since producers make it in a transaction. Credentials
            that take longer are fetched in the background, for the next call.
    """

    def __init__(
        self,
        make_client: Callable[[str | None], Client] | None = None,
        *,
        limit: float = _LIMIT_SECONDS,
    ) -> None:
        self._make_client = make_client or _make_client
        self._limit = limit
        self._clients: dict[str | None, Client] = {}

    def make(self, kms_key: str, context: Mapping[str, str]) -> Made:
        """Make a key that ``kms_key`` wraps. It needs the right to GenerateDataKey.

        Args:
            kms_key: an id, an alias or an ARN.
            context: what it is for; KMS unwraps it for nothing else.

        Raises:
            KmsAwayError: another time it may do.
            KmsRefusedError: somebody must do something first.
        """
        answer = self._ask("GenerateDataKey", kms_key, context, KeySpec="AES_256")
        return Made(answer["Plaintext"], answer["CiphertextBlob"], answer["KeyId"])

    def unwrap(self, kms_key: str, wrapped: bytes, context: Mapping[str, str]) -> bytes:
        """Unwrap what ``make`` made, with the same key. It needs the right to Decrypt.

        Raises:
            KmsAwayError: another time it may do.
            KmsRefusedError: somebody must do something first.
        """
        # KMS would find the key by itself, be it anybody's: only ours may have wrapped it.
        answer = self._ask("Decrypt", kms_key, context, CiphertextBlob=wrapped)
        return bytes(answer["Plaintext"])

    def _ask(
        self,
        action: Literal["Decrypt", "GenerateDataKey"],
        kms_key: str,
        context: Mapping[str, str],
        **more: object,
    ) -> Mapping[str, Any]:
        exceptions = _import_boto3()[1].exceptions
        region = kms_key.split(":")[3] if kms_key.startswith("arn:") else None

        def ask() -> Mapping[str, Any]:
            if region not in self._clients:
                self._clients[region] = self._make_client(region)
            client = self._clients[region]
            call = client.decrypt if action == "Decrypt" else client.generate_data_key
            answer: Mapping[str, Any] = call(KeyId=kms_key, EncryptionContext=dict(context), **more)
            return answer

        try:
            return _in_background(ask).result(self._limit)
        except TimeoutError:
            raise _away("no answer", f"it took longer than {self._limit:g} s") from None
        except exceptions.ClientError as error:
            code = error.response["Error"]["Code"]
            if code not in _MENDS:
                raise _away(code, "it does not do its work now") from error
            mend = _MENDS[code].format(action=action)
            raise KmsRefusedError(
                f"AWS KMS refuses {action} with {kms_key} ({code}): {mend}"
            ) from error
        except exceptions.BotoCoreError as error:
            if type(error) is exceptions.HTTPClientError:  # it quotes what it could not send
                mend = "the request could not be made: look for line ends in the AWS credentials"
                raise _away("HTTPClientError", mend) from None
            raise _away(type(error).__name__, " ".join(str(error).split())) from error


def _away(code: str, said: str) -> KmsAwayError:
    return KmsAwayError(f"AWS KMS cannot be asked ({code}): {_OF_US.get(code, said)}")


def _in_background(call: Callable[[], _T]) -> Future[_T]:
    """Call it in a thread that may outlive its caller, and ends with the process."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:  # noqa: BLE001 - raised again for the caller
            future.set_exception(error)

    threading.Thread(target=run, name="fencepost kms", daemon=True).start()
    return future


def _make_client(region: str | None) -> Client:
    boto3, botocore = _import_boto3()
    config = botocore.config.Config(
        connect_timeout=_CONNECT_SECONDS,
        read_timeout=_READ_SECONDS,
        retries={"mode": "standard", "total_max_attempts": _TRIES},
    )
    session = botocore.session.get_session()
    session.set_default_client_config(config)  # for AWS STS, too, which gives credentials
    return boto3.session.Session(botocore_session=session).client("kms", region_name=region)


def _import_boto3() -> tuple[Any, Any]:
    try:
        import boto3.session  # noqa: PLC0415 - an extra, and slow to import
        import botocore.config  # noqa: PLC0415
        import botocore.exceptions  # noqa: PLC0415
        import botocore.session  # noqa: PLC0415
    except ImportError as error:
        raise SettingsError("keys in AWS KMS need boto3: pip install 'fencepost[kms]'") from error
    return boto3, botocore


# Keys that lie in the database, each wrapped by a key in AWS KMS that the settings name.
#
# A program lets KMS unwrap them when it first needs them, and keeps them as long as it runs: KMS is
# asked at a start and after a rotation, never for an event, and may be away in between.

log = logging.getLogger(__name__)

_REFRESH_SECONDS: Final = 300.0
"""After so long somebody may have rotated: who seals looks whether there is a newer key."""
_PAUSE_SECONDS: Final = 5.0
"""After a look in vain: not every page and every batch waits for KMS again."""


class WrappedKeys:
    """Those of one setting.

    Args:
        kms_keys: that the setting names; the first wraps new ones.
        purpose: of the setting; KMS unwraps a key for its own purpose alone.
        kms: what wraps and unwraps.
        shelf: where to look for them; None: ``take`` is told what there is.
        clock: seconds that only rise.
    """

    def __init__(
        self,
        kms_keys: Sequence[str],
        purpose: Purpose,
        *,
        kms: Kms,
        shelf: Shelf | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kms_keys = tuple(kms_keys)
        self._purpose: Purpose = purpose
        self._kms = kms
        self._shelf = shelf
        self._clock = clock
        self._one_at_a_time = threading.RLock()
        self._opened: dict[str, bytes] = {}
        self._ours: set[str] = set()  # of these, the ones that the first KMS key wraps
        self._newest: WrappedKey | None = None  # of those: it seals
        self._refresh_at = clock()
        self._in_vain: dict[str | None, tuple[float, str]] = {}
        """What was looked for and not found, until when it is not looked for again, and why; None
        stands for everything: the database or KMS was away, or there is no key to seal with."""

    @property
    def trouble(self) -> str | None:
        """Why nothing new can be had; None: it can, as far as is known."""
        return self._in_vain[None][1] if None in self._in_vain else None

    @property
    def ids(self) -> tuple[str, ...]:
        """Of the keys that are here, the one that seals first."""
        first = () if self._newest is None else (self._newest.id,)
        return (*first, *(key_id for key_id in self._opened if key_id not in first))

    @property
    def is_to_be_told(self) -> bool:
        """Whether it is time to ``take`` what there is, before something is sealed."""
        return self._shelf is None and self._is_worth_a_look(None)

    def take(self, found: Sequence[WrappedKey]) -> None:
        """Unwrap what is new among all that there are; what is here stays, whatever happens."""
        self._look(lambda _: found, None)

    def sealing_id(self) -> str:
        """Say which key seals: the newest that the first of the KMS keys wraps.

        Raises:
            KeyUnavailableError: there is none to be had; says why.
        """
        if self._shelf is not None and self._is_worth_a_look(None):
            self._look(self._shelf.read, None)
        if self._newest is None:
            raise KeyUnavailableError(self.trouble or "this process has not read its keys yet")
        return self._newest.id

    def find(self, key_id: str) -> bytes:
        """Give a key.

        Raises:
            KeyUnavailableError: it is not to be had; says why.
        """
        if self._shelf is not None and self._is_worth_a_look(key_id):
            self._look(self._shelf.read, key_id)
        if key_id not in self._opened:
            _, why = self._in_vain.get(key_id) or self._in_vain.get(None) or (0, "put it back")
            raise KeyUnavailableError(f"key {key_id} sealed this and is not here: {why}")
        return self._opened[key_id]

    def renew(self) -> str:
        """Make a key that seals from now on, and give its id.

        Raises:
            KeyUnavailableError: KMS makes none; the one before goes on sealing.
            DatabaseUnavailableError: likewise, it could not be kept.
        """
        if self._shelf is None:
            raise ValueError("who is told what there is makes no keys")
        with self._one_at_a_time:
            self._make(self._shelf, self._shelf.read(self._purpose), {})
            return self.sealing_id()

    def _is_worth_a_look(self, lacking: str | None) -> bool:
        """Tell whether something is not here, or may be out of date, and could be found now."""
        now = self._clock()
        if now < self._refresh_at if lacking is None else lacking in self._opened:
            return False
        return all(now >= self._in_vain.get(what, (now,))[0] for what in (None, lacking))

    def _look(self, read: Callable[[Purpose], Sequence[WrappedKey]], lacking: str | None) -> None:
        with self._one_at_a_time:
            if not self._is_worth_a_look(lacking):
                return  # another thread has looked meanwhile
            try:
                self._unwrap(self._complete(read(self._purpose)), lacking)
            except (KmsAwayError, DatabaseUnavailableError) as error:
                self._note(None, str(error))
            except KeyUnavailableError as error:
                self._note(lacking, str(error))
            else:
                if self._in_vain.pop(None, None):
                    log.info("keys.available purpose=%s", self._purpose)
                self._refresh_at = self._clock() + _REFRESH_SECONDS

    def _note(self, lacking: str | None, why: str) -> None:
        if self._in_vain.get(lacking, (0, ""))[1] != why:
            log.warning("keys.unavailable purpose=%s key=%s error=%s", self._purpose, lacking, why)
        self._in_vain[lacking] = (self._clock() + _PAUSE_SECONDS, why)

    def _complete(self, found: Sequence[WrappedKey]) -> Sequence[WrappedKey]:
        """Put the key that seals here back where the database has lost it.

        A standby that took over, or a backup, may end before it: others could never open what
        was sealed with it since.
        """
        ours = self._newest
        if self._shelf is None or ours is None or any(one.id == ours.id for one in found):
            return found
        self._shelf.add(self._purpose, replace(ours, number=_next_number(found)))
        return self._shelf.read(self._purpose)

    def _unwrap(self, found: Sequence[WrappedKey], lacking: str | None) -> None:
        """Open what is newer than what seals here, and what is lacking; choose what seals."""
        known = 0 if self._newest is None else self._newest.number
        refused: dict[str, KmsRefusedError] = {}
        for one in found:
            if one.id not in self._opened and (one.number > known or one.id == lacking):
                try:
                    self._open(one)
                except KmsRefusedError as error:
                    refused[one.kms_key] = error
                    if one.id == lacking:
                        raise
        if lacking is not None and lacking not in self._opened:
            raise KeyUnavailableError("it is neither in the settings nor in the database")
        self._newest = next((one for one in found if one.id in self._ours), None)
        if self._newest is None and lacking is None:
            if self._shelf is None:
                said = "; ".join(map(str, refused.values()))
                raise KeyUnavailableError(
                    said or "no key was made yet: start a worker, which makes one"
                )
            self._make(self._shelf, found, refused)

    def _open(self, one: WrappedKey) -> None:
        refusals = []
        for kms_key in self._kms_keys:
            try:
                key = self._kms.unwrap(kms_key, one.wrapped, self._context(one.id))
            except KmsRefusedError as error:
                refusals.append(str(error))
            else:
                self._opened[one.id] = key
                if kms_key == self._kms_keys[0]:
                    self._ours.add(one.id)
                return
        raise KmsRefusedError("; ".join(refusals))

    def _make(
        self,
        shelf: Shelf,
        found: Sequence[WrappedKey],
        refused: Mapping[str, KmsRefusedError],
    ) -> None:
        """Let the first KMS key make a key, unless it has made one that it now refuses to open."""
        key_id = f"kms-{secrets.token_hex(4)}"
        try:
            made = self._kms.make(self._kms_keys[0], self._context(key_id))
        except KmsRefusedError as error:
            raise next(iter(refused.values()), error) from error
        if made.kms_key in refused:
            raise refused[made.kms_key]
        one = WrappedKey(key_id, _next_number(found), made.kms_key, made.wrapped)
        if shelf.add(self._purpose, one):
            self._opened[key_id] = made.key
            self._ours.add(key_id)
            self._newest = one
        else:  # another program was faster
            self._unwrap(shelf.read(self._purpose), None)

    def _context(self, key_id: str) -> Mapping[str, str]:
        """Say what a key is for. KMS unwraps it for nothing else; policies and its log see it."""
        return {"fencepost:purpose": self._purpose, "fencepost:key": key_id}


def _next_number(found: Sequence[WrappedKey]) -> int:
    return found[0].number + 1 if found else 1


# Keys as they lie in the database, each wrapped by a key in AWS KMS.

Purpose = Literal["payloads", "endpoints"]
"""What keys are for: a producer has those of payloads, and never the others."""

SETTINGS: Final[Mapping[Purpose, str]] = MappingProxyType(
    {"payloads": "FENCEPOST_KEYS", "endpoints": "FENCEPOST_ENDPOINT_KEYS"}
)


@dataclass(frozen=True, slots=True)
class WrappedKey:
    """A key as it is stored.

    Attributes:
        id: stands in everything that it seals.
        number: rises with each that is made for a purpose.
        kms_key: the ARN of the key that wraps it.
        wrapped: what KMS unwraps.
    """

    id: str
    number: int
    kms_key: str
    wrapped: bytes = field(repr=False)


class Shelf(Protocol):
    """Where wrapped keys lie."""

    def read(self, purpose: Purpose) -> Sequence[WrappedKey]:
        """Give all of a purpose, the newest first."""
        ...

    def add(self, purpose: Purpose, key: WrappedKey) -> bool:
        """Keep one for good; False: another was faster and has its number."""
        ...
