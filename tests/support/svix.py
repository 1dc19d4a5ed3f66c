"""A fake of the GET routes of Svix's API. The ``languages`` tests read it with Svix's SDKs."""

import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

TOKEN = "testsk_hush.eu"
SECRET = "whsec_aHVzaA=="
_TIMES = {"createdAt": "2026-01-02T03:04:05Z", "updatedAt": "2026-01-02T03:04:05Z"}
_SENSITIVE = {"authorization", "x-api-key", "x-auth-token"}


class FakeSvix(ThreadingHTTPServer):
    """``generation`` is the SDK's. The open source server has no transformations or destinations.

    ``interfere`` gets each request's number and path, and may return a status, or 0 to hang up.
    """

    daemon_threads = True

    def __init__(self, generation=2, *, page=250, is_open_source=False):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.generation, self.page, self.is_open_source = generation, page, is_open_source
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.interfere = lambda _number, _path: None
        self.requests = 0
        self.lists, self.objects = {"event-type": [], "app": []}, {}

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def _rate(self, rate):
        return {"rateLimit" if self.generation == 1 else "throttleRate": rate}

    def event_type(self, name, **fields):
        usual = {"name": name, "description": "", "deprecated": False, "archived": False}
        self.lists["event-type"].append(usual | _TIMES | fields)

    def app(self, uid=None, rate=None):
        id_ = f"app_{len(self.lists['app']):06}"
        app = {"id": id_, "uid": uid, "name": "A shop", "metadata": {}}
        self.lists["app"].append(app | self._rate(rate) | _TIMES)
        self.lists[f"app/{id_}/endpoint"] = []
        self.lists[f"app/{id_}/destination"] = []
        return id_

    def endpoint(self, app, url, *, types=None, rate=None, secret=SECRET, **fields):
        headers, code = fields.pop("headers", {}), fields.pop("code", None)
        credentials = {kind: fields.pop(kind) for kind in ("oauth", "mtls") if kind in fields}
        listed = self.lists[f"app/{app}/endpoint"]
        id_ = f"ep_{len(listed):06}"
        own = (
            {"filterTypes": types, "version": 1} if self.generation == 1 else {"eventTypes": types}
        )
        usual = {"id": id_, "url": url, "description": "", "metadata": {}, "channels": None}
        listed.append(usual | own | self._rate(rate) | _TIMES | fields)
        hidden = [name for name in headers if name.lower() in _SENSITIVE]
        shown = {name: value for name, value in headers.items() if name not in hidden}
        path = f"app/{app}/endpoint/{id_}"
        self.objects[f"{path}/secret"] = {"key": secret}
        self.objects[f"{path}/headers"] = {"headers": shown, "sensitive": hidden}
        self.objects[f"{path}/transformation"] = {"code": code, "enabled": bool(code)}
        self.objects |= {f"{path}/{kind}": value for kind, value in credentials.items()}

    def destination(self, app, kind):
        listed = self.lists[f"app/{app}/destination"]
        listed.append({"id": f"sink_{len(listed):06}", "type": kind, "config": {}} | _TIMES)

    def answer(self, path, query):
        if (
            path.endswith(("/transformation", "/oauth", "/mtls", "/destination"))
            and self.is_open_source
        ):
            return 404, None
        if path in self.objects:
            return 200, self.objects[path]
        if path not in self.lists:
            return 404, {"code": "not_found", "detail": "Entity not found"}
        items = self.lists[path]
        if path == "event-type":
            is_all, is_whole = (
                query.get(each) == "true" for each in ("include_archived", "with_content")
            )
            items = [each if is_whole else each | {"schemas": None} for each in items]
            items = [each for each in items if is_all or not each["archived"]]
        start = int(query.get("iterator", 0))
        end = start + min(self.page, int(query.get("limit", 50)))
        return 200, {"data": items[start:end], "iterator": str(end), "done": end >= len(items)}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        parts, svix = urlsplit(self.path), self.server
        path = re.sub(r"^/api/v1/", "", parts.path)
        svix.requests += 1
        status, body = svix.interfere(svix.requests, path), {"code": "interfered"}
        if status == 0:
            self.close_connection = True
            return
        if self.headers["Authorization"] != f"Bearer {TOKEN}":
            status, body = 401, {"code": "authentication_failed", "detail": "Invalid token"}
        elif status is None:
            status, body = svix.answer(path, dict(parse_qsl(parts.query)))
        data = json.dumps(body).encode() if body is not None else b""
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if status == 429:
            self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass
