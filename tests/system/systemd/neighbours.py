"""The OpenID provider and the receiver, which run in the machine: ``neighbours.py ID SECRET``.

The receiver adds each body to /srv/received, and with its headers to /srv/requests. It does not
answer while /srv/hold exists.
"""

import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.openid import run_provider


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        request = {"body": body, "headers": dict(self.headers), "at": time.time()}
        for name, line in (("requests", json.dumps(request)), ("received", body)):
            with Path("/srv", name).open("a") as file:
                print(line, file=file)
        while Path("/srv/hold").exists():
            threading.Event().wait(0.2)
        self.send_response(204)
        self.end_headers()


if __name__ == "__main__":
    with run_provider(9001) as provider:
        provider.url = "https://example.okta.com"
        provider.register("https://fencepost.example.com/login/sso/callback")
        _, client = provider.clients.popitem()
        client.id, client.secret = sys.argv[1:]
        provider.clients[client.id] = client
        provider.person("u1", preferred_username="robin", groups=["sre"])
        ThreadingHTTPServer(("127.0.0.1", 9002), Receiver).serve_forever()
