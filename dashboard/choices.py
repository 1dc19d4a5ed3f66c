"""Keeps a dashboard's settings in step with what the installation has chosen."""

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psycopg
from sqlalchemy.exc import DBAPIError

from fencepost.dashboard.db.database import request_transaction
from fencepost.errors import FencepostError, SettingsError
from fencepost.operations.choices import store_dashboards_choices
from fencepost.settings import Settings
from fencepost.store.installation.choices import read_choices

log = logging.getLogger(__name__)

REREAD_SECONDS: Final = 10.0


class SettingsInForce:
    """A process's own settings, and the installation's choices for those that it lacks."""

    def __init__(self, own: Settings, clock: Callable[[], float] = time.monotonic) -> None:
        self.current = own
        self._own: Final = own
        self._clock: Final = clock
        self._lock: Final = threading.Lock()
        self._is_known = False
        self._has_stored = not own.own_choices
        self._tried_at = -math.inf

    def refresh(self, *, must_know: bool) -> None:
        """Reread the choices if that is due. It needs an application's context.

        If that fails, those that were read last hold. With ``must_know``, having none is an error.
        """
        with self._lock:
            if self._is_known and self._clock() - self._tried_at < REREAD_SECONDS:
                return
            self._tried_at = self._clock()
        try:
            if not self._has_stored:
                self._store_own()
            with request_transaction() as conn:
                self.current = self._own.following(read_choices(conn))
        except (FencepostError, psycopg.Error, DBAPIError) as error:
            if must_know and not self._is_known:
                raise
            if isinstance(error, SettingsError):  # the request itself reports any other trouble
                log.warning("settings.unread error=%r", str(error))
        else:
            self._is_known = True

    def _store_own(self) -> None:
        # A standby can store them only after its promotion.
        with suppress(psycopg.errors.ReadOnlySqlTransaction):
            with request_transaction() as conn:
                changes = store_dashboards_choices(conn, self._own)
            self._has_stored = changes is not None
            for change in changes or ():
                log.warning("settings.changed change=%r", change)
