"""A small application with two customers. It publishes events, and embeds the portal.

    export SHOP_DATABASE_URL=… FENCEPOST_KEYS=… FENCEPOST_URL=… FENCEPOST_TOKEN=…
    flask --app shop run

Its origin must be in FENCEPOST_PORTAL_ORIGINS. The token needs only the scope portal-links.
"""

import os
from typing import Any

import psycopg
from flask import Flask, abort, redirect, render_template, request, url_for
from werkzeug.wrappers import Response

from fencepost import publish
from fencepost.client import Fencepost

# There is no login here. Your application takes the customer and the user from its session.
CUSTOMERS = {
    "acme": {"name": "Acme Tools", "user": "u17", "user_name": "Acme's admin"},
    "globex": {"name": "Globex", "user": "u42", "user_name": "Globex's admin"},
}
TABLE = """
CREATE SCHEMA IF NOT EXISTS shop;
CREATE TABLE IF NOT EXISTS shop.invoices (id serial PRIMARY KEY, customer text, amount integer)
"""

app = Flask(__name__, template_folder=".", static_folder=None)
fencepost = Fencepost(os.environ["FENCEPOST_URL"], os.environ["FENCEPOST_TOKEN"])


def connect() -> psycopg.Connection[Any]:
    """Connect to the application's database, which Fencepost shares."""
    return psycopg.connect(os.environ["SHOP_DATABASE_URL"])


def find(customer: str) -> dict[str, str]:
    """Return a customer, or answer 404."""
    return CUSTOMERS.get(customer) or abort(404)


@app.get("/")
def home() -> Response:
    """Go to the first customer."""
    return redirect(url_for("webhooks", customer="acme"))


@app.get("/<customer>/webhooks")
def webhooks(customer: str) -> str:
    """Show the page that embeds the portal."""
    return render_template(
        "webhooks.html",
        customer=customer,
        name=find(customer)["name"],
        customers=CUSTOMERS,
        fencepost_url=os.environ["FENCEPOST_URL"],
    )


@app.post("/<customer>/portal-link")
def portal_link(customer: str) -> dict[str, str]:
    """Make a link for the user who is logged in."""
    found = find(customer)
    link = fencepost.tenants.portal_link(
        customer,
        user=found["user"],
        user_name=found["user_name"],
        user_email=f"admin@{customer}.example",
        tenant_name=found["name"],
    )
    return {"url": link["url"]}


@app.post("/<customer>/invoices")
def pay_invoice(customer: str) -> Response:
    """Store a paid invoice and its event. Either both exist, or neither does."""
    find(customer)
    amount = request.form.get("amount", 12900, type=int)
    with connect() as conn:
        conn.execute(TABLE)
        insert = "INSERT INTO shop.invoices (customer, amount) VALUES (%s, %s) RETURNING id"
        number = f"INV-{conn.execute(insert, (customer, amount)).fetchall()[0][0]}"
        payload = {"type": "invoice.paid", "invoice": number, "amount": amount, "currency": "EUR"}
        publish(conn, "invoice.paid", payload, tenant=customer, refs={"invoice": number})
    return redirect(url_for("webhooks", customer=customer), 303)


@app.post("/<customer>/logout")
def logout(customer: str) -> str:
    """Log the user out of the portal too. Otherwise it stays open in this browser."""
    fencepost.tenants.end_sessions(customer, user=find(customer)["user"])
    return '<link rel="icon" href="data:,"><p>You are logged out. <a href="/">Log in</a>'
