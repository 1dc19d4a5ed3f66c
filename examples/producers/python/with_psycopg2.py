"""Run as: python with_psycopg2.py INVOICE CUSTOMER AMOUNT."""

import os
import sys
from contextlib import closing

import psycopg2
from psycopg2.extensions import connection

from fencepost import publish


def bill(conn: connection, invoice: str, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    with conn, conn.cursor() as cur:
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        publish(
            conn, "invoice.created", event, tenant=customer, idempotency_key=f"created-{invoice}"
        )
        cur.execute(
            "INSERT INTO invoices VALUES (%s, %s, %s) ON CONFLICT DO NOTHING",
            (invoice, customer, amount),
        )


with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as database:
    bill(database, sys.argv[1], sys.argv[2], int(sys.argv[3]))
