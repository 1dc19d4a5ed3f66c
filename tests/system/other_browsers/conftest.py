"""Firefox and WebKit on a real dashboard and worker, over plain HTTP and over HTTPS."""

import sys
from urllib.parse import urlsplit

import pytest

from support import tls_proxy, webdriver
from support.dashboard import portal_link
from support.make_site import make_site
from support.openid import run_provider
from support.ports import free_port
from support.programs import Program, wait_for_workers
from support.receiver import Answer, Receiver
from support.waiting import eventually

__all__ = ["make_site"]  # a fixture

# Only the proxy knows these names. Under an unlisted suffix such as .test, WebKitGTK takes each
# host for a site of its own.
DASHBOARD = "webhooks.shop.home.arpa"
SAME_SITE = "app.shop.home.arpa"
CROSS_SITE = "shop.test"

HOST_PAGE = """<!doctype html><body><script src="%s/portal/embed.js"></script><script>
const link = async () => (await fetch("/link", { method: "POST" })).text();
WebhookPortal.mount(document.body, { link });
</script>"""


@pytest.fixture(scope="session")
def application():
    """The server of the page that embeds the portal."""
    with Receiver() as server:
        yield server


@pytest.fixture(scope="session")
def origins(application):
    """The application's origins, by their scheme and their relation to the portal."""
    return {
        ("http", "same-site"): application.url,
        ("http", "cross-site"): f"http://localhost:{application.port}",
        ("https", "same-site"): f"https://{SAME_SITE}",
        ("https", "cross-site"): f"https://{CROSS_SITE}",
    }


@pytest.fixture(scope="session")
def site(make_site, origins):
    with run_provider() as provider:
        provider.person("u1", preferred_username="sam", groups=["sre"])
        sso = provider.register(("http://127.0.0.1:", f"https://{DASHBOARD}/"))
        site = make_site(
            "other_browsers",
            FENCEPOST_ALLOW_HTTP="1",
            FENCEPOST_ALLOW_NETWORKS="127.0.0.0/8",
            FENCEPOST_TENANT_ALLOW_NETWORKS="127.0.0.0/8",
            FENCEPOST_PORTAL_ORIGINS=",".join(origins.values()),
            FENCEPOST_PROXY_HOPS="1",
            FENCEPOST_TRUSTED_HOSTS=f"127.0.0.1,{DASHBOARD}",
            **{f"FENCEPOST_{name.upper()}": value for name, value in sso.items()},
        )
        site.records.user("dana")
        with Program(site.environ, site.log.with_name("worker"), name="w"):
            wait_for_workers(site.records.conn, 1)
            yield site


@pytest.fixture(scope="session")
def proxy(site, application):
    port = free_port()
    routes = [
        f"{DASHBOARD}={urlsplit(site.url).port}",
        f"{SAME_SITE}={application.port}",
        f"{CROSS_SITE}={application.port}",
    ]
    with webdriver.running([sys.executable, "-P", tls_proxy.__file__, str(port), *routes]):
        eventually(lambda: webdriver.is_listening(port))
        yield f"127.0.0.1:{port}"


@pytest.fixture(scope="session", params=["firefox", "webkit"])
def engine(request):
    return request.param


@pytest.fixture(scope="session")
def shared_user(engine, proxy, tmp_path_factory):
    with getattr(webdriver, engine)(tmp_path_factory.mktemp(engine), proxy) as user:
        yield user


@pytest.fixture
def user(shared_user, site):
    """A browser with one blank tab and no login."""
    driver = shared_user.driver
    first = driver.current_window_handle
    yield shared_user
    for tab in set(driver.window_handles) - {first}:
        driver.switch_to.window(tab)
        driver.close()
    driver.switch_to.window(first)
    driver.get("about:blank")
    site.records.conn.execute("DELETE FROM webhook_sessions; DELETE FROM webhook_tenant_sessions")


@pytest.fixture(params=["http", "https"])
def scheme(request):
    return request.param


@pytest.fixture
def url(site, scheme):
    """The dashboard's URL."""
    return site.url if scheme == "http" else f"https://{DASHBOARD}"


@pytest.fixture
def embed(user, site, application, origins, scheme, url):
    """Open the application with a tenant's portal in it, and enter the frame."""

    def visit(relation, tenant, query=""):
        def respond(request):
            body = HOST_PAGE % url
            if request.method == "POST":
                body = url + portal_link(site.records, tenant) + query
            headers = {"Content-Type": "text/html", "Connection": "close"}
            return Answer(headers=headers, body=body.encode())

        application.script = respond
        user.open(origins[scheme, relation])
        user.enter_frame()

    return visit
