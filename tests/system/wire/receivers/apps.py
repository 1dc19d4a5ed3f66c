"""A Python version of ``node.js``, for gunicorn and uvicorn. Its argument chooses the server."""

import hashlib
import os
import ssl
import sys
from pathlib import Path

WITHOUT_READING = {"refuse": 413, "ignore": 200}
PEM = os.environ["PEM"] if os.environ["TLS"] else None
PORT = int(os.environ["PORT"])


def report(name, body):
    Path(os.environ["REPORTS"], name).write_text(hashlib.sha256(body).hexdigest())


def wsgi(environ, start_response):
    _, behaviour, name = environ["PATH_INFO"].split("/")
    start_response(f"{WITHOUT_READING.get(behaviour, 200)} Done", [("Content-Length", "2")])
    if behaviour == "read":
        report(name, environ["wsgi.input"].read())
    yield b"ok"
    if behaviour == "answer-first":
        report(name, environ["wsgi.input"].read())


async def asgi(scope, receive, send):
    async def read():
        messages = [await receive()]
        while messages[-1].get("more_body"):
            messages.append(await receive())
        report(name, b"".join(message.get("body", b"") for message in messages))

    _, behaviour, name = scope["path"].split("/")
    if behaviour == "read":
        await read()
    status = WITHOUT_READING.get(behaviour, 200)
    await send(
        {"type": "http.response.start", "status": status, "headers": [(b"content-length", b"2")]}
    )
    await send({"type": "http.response.body", "body": b"ok", "more_body": True})
    if behaviour == "answer-first":
        await read()
    await send({"type": "http.response.body"})


def with_one_version(context):
    version = ssl.TLSVersion[os.environ["TLS"].replace(".", "_")]
    context.minimum_version = context.maximum_version = version
    return context


def run_gunicorn():
    from gunicorn.app.base import BaseApplication  # noqa: PLC0415

    class Application(BaseApplication):
        def load_config(self):
            self.cfg.set("bind", f"127.0.0.1:{PORT}")
            self.cfg.set("certfile", PEM)
            self.cfg.set("ssl_context", lambda _, default: with_one_version(default()))
            self.cfg.set("control_socket_disable", True)

        def load(self):
            return wsgi

    Application().run()


def run_uvicorn():
    import uvicorn  # noqa: PLC0415

    config = uvicorn.Config(asgi, port=PORT, ssl_certfile=PEM, lifespan="off")
    config.load()
    if config.ssl:
        with_one_version(config.ssl)
    uvicorn.Server(config).run()


if __name__ == "__main__":
    {"gunicorn": run_gunicorn, "uvicorn": run_uvicorn}[sys.argv[1]]()
