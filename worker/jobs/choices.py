"""Keeps a worker's settings in step with what the installation has chosen."""

import logging
from contextlib import suppress
from typing import Any, Final

from psycopg import Connection
from psycopg.errors import ReadOnlySqlTransaction

from fencepost.errors import SettingsError
from fencepost.settings import Settings
from fencepost.settings.choices import DEFAULT_WORD, IS_SET, Choices, combine
from fencepost.store.installation.choices import read_choices, store_choices

log = logging.getLogger(__name__)

REREAD_SECONDS: Final = 10.0


class SettingsInForce:
    """A worker's own settings, and the installation's choices for those that it lacks.

    Attributes:
        error: why the worker cannot follow those choices, and so must not run.
    """

    def __init__(self, own: Settings) -> None:
        self.current = own
        self.error: SettingsError | None = None
        self._own = own
        self._has_stored = not own.own_choices

    def refresh(self, conn: Connection[Any], *, may_store: bool) -> None:
        """Reread the choices, and store the worker's own the first time that it may."""
        stored = read_choices(conn)
        try:
            self._require_proxy(stored)
            self.current = self._own.following(stored)
            if may_store and not self._has_stored:
                self._store_own(conn)
        except SettingsError as error:
            self.error = error

    def _require_proxy(self, stored: Choices) -> None:
        own = self._own.own_choices
        choices = combine(stored, own)
        if choices.get("outgoing_proxy") != IS_SET:
            return
        for name in ("outgoing_proxy", "outgoing_proxy_bypass"):
            if choices.get(name) == IS_SET and name not in own:
                raise SettingsError(
                    f"FENCEPOST_{name.upper()}: this installation sends with it, but this worker"
                    f" lacks it; give it the other workers' value, or the value {DEFAULT_WORD} to"
                    " send without it from now on"
                )

    def _store_own(self, conn: Connection[Any]) -> None:
        # A standby can store them only after its promotion.
        with suppress(ReadOnlySqlTransaction), conn.transaction():
            changes = store_choices(conn, self._own, "worker")
            for change in changes:
                log.warning("settings.changed change=%r", change)
            self._has_stored = True
