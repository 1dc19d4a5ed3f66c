"""A receiver in Django, in one file: ``gunicorn django_receiver:app`` in this folder.

Set ``DATABASE_URL`` to a database with the tables from ``tables.py``, and ``WEBHOOK_SECRETS`` to
the signing secrets, separated by spaces. In your own project, create the inbox in a
migration: ``migrations.RunSQL(Inbox.ddl)``.
"""

import json
import os
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from psycopg.conninfo import conninfo_to_dict

from fencepost.receiver import Inbox, RefusedError, verify

SECRETS = os.environ["WEBHOOK_SECRETS"].split()


@csrf_exempt  # the signature authenticates the sender
@require_POST
def receive(request: HttpRequest) -> HttpResponse:
    """Handle an event exactly once."""
    try:
        verify(request.body, request.headers, SECRETS)
        with transaction.atomic():
            if Inbox(connection).once(request.headers):
                act(json.loads(request.body))
    except RefusedError as error:  # the reason appears on the delivery's timeline
        return HttpResponse(str(error), status=error.status, content_type="text/plain")
    return HttpResponse(status=204)


def act(event: dict[str, Any]) -> None:
    """Apply the event, in the same transaction as its inbox record."""
    if event["type"] == "invoice.paid":
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO payments VALUES (%(invoice)s, %(amount)s)", event)


server = conninfo_to_dict(os.environ["DATABASE_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": server.pop("dbname")}
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {**database, "OPTIONS": server}},
    ROOT_URLCONF=__name__,
)
urlpatterns = [path("webhooks", receive)]
app = get_wsgi_application()
