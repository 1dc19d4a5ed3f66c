"""A local AWS KMS (moto) that counts calls and can be made to fail."""

import json
import socket
import threading
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, Self

import boto3.session
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import BaseWSGIServer, make_server

REGION: Final = "eu-west-1"


class AwsKms:
    """Listens inside a ``with`` block. Keys survive ``stop``, as they would a real outage."""

    def __init__(self) -> None:
        self.asked: Counter[str] = Counter()
        """The number of calls to each action."""
        self.fault: str | None = None
        """If set, every call fails with this code, such as ``ThrottlingException``."""
        # Reserve the port while stopped, or another program's connection could take it.
        self._place = socket.socket()
        self._place.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._place.bind(("127.0.0.1", 0))
        self._port: int = self._place.getsockname()[1]
        self._moto = DomainDispatcherApplication(create_backend_app)
        self._server: BaseWSGIServer | None = None
        self.environ: Final = {
            "AWS_ENDPOINT_URL_KMS": f"http://127.0.0.1:{self._port}",
            "AWS_DEFAULT_REGION": REGION,
            "AWS_ACCESS_KEY_ID": "testing",
            "AWS_SECRET_ACCESS_KEY": "testing",
        }
        """The environment that points a program at this server."""

    def start(self) -> None:
        self._server = make_server("127.0.0.1", self._port, self._answer, threaded=True)
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self) -> None:
        """Refuse every connection from now on."""
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    def restore(self) -> None:
        """Listen again, clear the fault and reset the counts."""
        if self._server is None:
            self.start()
        self.fault = None
        self.asked.clear()

    def create_key(self, alias: str | None = None) -> str:
        """Create a key, optionally under an alias, and return its ARN."""
        client = self.client()
        arn: str = client.create_key()["KeyMetadata"]["Arn"]
        if alias is not None:
            client.create_alias(AliasName=alias, TargetKeyId=arn)
        return arn

    def client(self) -> Any:
        """A client for administering the keys."""
        session = boto3.session.Session("testing", "testing", region_name=REGION)
        return session.client("kms", endpoint_url=self.environ["AWS_ENDPOINT_URL_KMS"])

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._place.close()

    def _answer(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.asked[environ.get("HTTP_X_AMZ_TARGET", "").removeprefix("TrentService.")] += 1
        if self.fault is None:
            answer: Iterable[bytes] = self._moto(environ, start_response)
            return answer
        start_response("400 Bad Request", [("Content-Type", "application/x-amz-json-1.1")])
        return [json.dumps({"__type": self.fault, "message": "so the test wants it"}).encode()]
