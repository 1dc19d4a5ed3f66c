"""Run as: python with_psycopg2.py INVOICE CUSTOMER AMOUNT."""

import os
import sys
from contextlib import closing

import psycopg2
from psycopg2.extensions import connection
from psycopg2.extras import Json


def bill(conn: connection, invoice: str, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    with conn, conn.cursor() as cur:
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        cur.execute(
            "SELECT webhook_publish_json(%s, %s::jsonb, tenant => %s, idempotency_key => %s)",
            (event["type"], Json(event), customer, f"created-{invoice}"),
        )
        cur.execute(
            "INSERT INTO invoices VALUES (%s, %s, %s) ON CONFLICT DO NOTHING",
            (invoice, customer, amount),
        )


with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as database:
    bill(database, sys.argv[1], sys.argv[2], int(sys.argv[3]))
