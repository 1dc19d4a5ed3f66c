"""The Django guide, typed into an empty directory, and the portal's snippet under Django."""

import json
import re

import pytest
from django.http import HttpResponse
from django.middleware.csrf import CsrfViewMiddleware
from django.template import Engine, RequestContext
from django.test import RequestFactory

from support.commands import Terminal, steps
from support.libraries import django_at
from support.manual import OUTSIDE, guide
from support.ports import free_port
from support.waiting import eventually

pytestmark = pytest.mark.slow

OPTIONAL = re.compile(
    r"^## (Use your own database|Stay on psycopg2)$.*?(?=^## )", re.MULTILINE | re.DOTALL
)
SHOW_DRIVER = """python manage.py shell -c '
from django.db import connection
print("driver", connection.Database.__name__, "here")'"""


@pytest.mark.parametrize(("database", "driver"), [("own", "psycopg2"), ("embedded", "psycopg")])
def test_django_guide_leads_from_installation_to_a_delivery(
    database, driver, server_env, wheel, place, fresh_database
):
    page = (
        guide("django").replace("path/to/fencepost", str(wheel)).replace("8000", str(free_port()))
    )
    if database == "embedded":
        page = OPTIONAL.sub("", page)
    *until_delivered, (stop, _) = steps(page)
    folder = place / f"django-{database}"
    folder.mkdir()
    environ = OUTSIDE | {"FENCEPOST_BIND": f"127.0.0.1:{free_port()}"}
    with (
        fresh_database("template0", untouched=True) as url,
        Terminal(folder, environ | {"DATABASE_URL": url}, name="django") as terminal,
    ):
        terminal.type(f". {server_env}/activate")
        for commands, shown in until_delivered:
            if commands.startswith("fencepost up"):
                terminal.type(commands)
                eventually(lambda shown=shown: terminal.shows(shown), within=90)
            else:
                terminal.follow(commands, shown)
        terminal.follow(SHOW_DRIVER, f"driver {driver} here")
        terminal.type("sed -i.bak /@transaction.atomic/d billing/views.py")
        terminal.follow("! python manage.py test --keepdb", "NotInTransactionError…of the TestCase")
        terminal.type(stop)
    assert (folder / ".fencepost/postgres").exists() == (database == "embedded")


def test_the_portals_snippet_passes_the_csrf_check(db_url):
    snippet = re.search(r"```html\n(.*?)```", guide("portal"), re.DOTALL)[1]

    def view(request):
        return HttpResponse(Engine().from_string(snippet).render(RequestContext(request)))

    with django_at(db_url):
        middleware = CsrfViewMiddleware(view)
        browser = RequestFactory()
        page = middleware(browser.get("/"))
        browser.cookies = page.cookies
        headers = json.loads(re.search(r"headers: (\{.*\})", page.content.decode())[1])
        request = browser.post("/portal-link", headers=headers)
        assert middleware.process_view(request, view, (), {}) is None
