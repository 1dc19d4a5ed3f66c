"""A receiver in Flask, with SQLAlchemy: ``gunicorn flask_receiver:app`` in this folder.

Set ``DATABASE_URL`` to a database with the tables from ``tables.py``, and ``WEBHOOK_SECRETS`` to
the signing secrets, separated by spaces.
"""

import json
import os
from typing import Any

from flask import Flask, request
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from fencepost.receiver import Inbox, RefusedError, verify

SECRETS = os.environ["WEBHOOK_SECRETS"].split()

engine = create_engine(
    make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg"), pool_pre_ping=True
)
app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 1 << 20


@app.post("/webhooks")
def receive() -> tuple[str, int]:
    """Handle an event exactly once."""
    body = request.get_data()
    verify(body, request.headers, SECRETS)
    with Session(engine) as session, session.begin():
        if Inbox(session).once(request.headers):
            act(session, json.loads(body))
    return "", 204


@app.errorhandler(RefusedError)
def refuse(error: RefusedError) -> tuple[str, int]:
    """Respond with the reason, which appears on the delivery's timeline."""
    return str(error), error.status


def act(session: Session, event: dict[str, Any]) -> None:
    """Apply the event, in the same transaction as its inbox record."""
    if event["type"] == "invoice.paid":
        session.execute(text("INSERT INTO payments VALUES (:invoice, :amount)"), event)
