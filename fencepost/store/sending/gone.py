"""Removes managed subscriptions whose endpoint has answered 410 Gone."""

import logging
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.errors import NotFoundError
from fencepost.store.configuration.subscriptions import remove_subscription
from fencepost.store.connections import is_database_outage, set_short_lock_timeout
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.subscriptions.states import ChangeCause

log = logging.getLogger(__name__)

GONE_RETRY_DELAY: Final = timedelta(minutes=1)
"""The delivery that got the 410 waits like any other, and so is discarded with the others.

If the removal did not happen, because of a lock or an edit, its retry asks the endpoint again.
"""


class GoneEndpoint(NamedTuple):
    """A managed subscription, as it was configured when it answered 410."""

    subscription_id: UUID
    config_version: int


def remove_gone_subscriptions(
    conn: Connection[Any], endpoints: Iterable[GoneEndpoint], *, worker_id: str
) -> None:
    """Remove each, unless it was edited since the request. Only an outage is raised."""
    for id_, config_version in endpoints:
        try:
            with conn.transaction():
                set_short_lock_timeout(conn)
                remove_subscription(
                    conn,
                    id_,
                    actor=f"worker {worker_id}",
                    cause=ChangeCause.GONE,
                    if_config_version=config_version,
                )
        except NotFoundError:
            continue
        except psycopg.Error as error:
            if conn.closed or is_database_outage(error):
                raise
            log.warning("subscription.not_removed id=%s error=%r", id_, first_line_of_error(error))
        else:
            log.info("subscription.removed reason=410 id=%s", id_)
