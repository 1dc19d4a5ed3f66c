"""Run as: python with_psycopg2.py CUSTOMER AMOUNT."""

import os
import sys
from contextlib import closing

import psycopg2
from psycopg2.extensions import connection
from psycopg2.extras import Json


def bill(conn: connection, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    with conn, conn.cursor() as cur:
        cur.execute(
            "INSERT INTO invoices (customer, amount) VALUES (%s, %s) RETURNING id",
            (customer, amount),
        )
        ((invoice,),) = cur.fetchall()
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        cur.execute(
            "SELECT webhook_publish_json(%s, %s::jsonb, tenant => %s, idempotency_key => %s)",
            (event["type"], Json(event), customer, f"invoice-{invoice}"),
        )
        cur.execute("UPDATE customers SET credit = credit - %s WHERE id = %s", (amount, customer))


with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as database:
    bill(database, sys.argv[1], int(sys.argv[2]))
