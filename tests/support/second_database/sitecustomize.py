"""Gives an example's Django project or SQLAlchemy sessions a second database, for an audit log.

Python runs this file as it starts, if its folder is in PYTHONPATH.
"""

import os

import django.conf
import sqlalchemy
from django.core.signals import request_started
from django.db import connections
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session

URL = os.environ["SECOND_DATABASE_URL"]
AUDIT = sqlalchemy.Table(
    "audit", sqlalchemy.MetaData(), sqlalchemy.Column("id", sqlalchemy.Integer)
)
ENGINE = sqlalchemy.create_engine(sqlalchemy.make_url(URL).set(drivername="postgresql+psycopg"))


class SessionsElsewhere:
    def db_for_write(self, model, **_):
        return "second" if model._meta.app_label == "sessions" else None  # noqa: SLF001 - public


def configure_django(settings, *, original=django.conf.LazySettings.configure, **options):
    server = conninfo_to_dict(URL)
    second = {"NAME": server.pop("dbname"), "OPTIONS": server}
    options["DATABASES"]["second"] = options["DATABASES"]["default"] | second
    apps = ["django.contrib.contenttypes", "django.contrib.sessions"]
    original(settings, DATABASE_ROUTERS=[SessionsElsewhere()], INSTALLED_APPS=apps, **options)


def audit_request(**_):
    with connections["second"].cursor() as cursor:
        cursor.execute("INSERT INTO audit DEFAULT VALUES")


def begin_session(session, *arguments, original=Session.begin, **options):
    session.bind_table(AUDIT, ENGINE)
    transaction = original(session, *arguments, **options)
    session.execute(AUDIT.insert())
    return transaction


django.conf.LazySettings.configure = configure_django
request_started.connect(audit_request)
Session.begin = begin_session
