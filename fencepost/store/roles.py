"""The names of an installation's five roles.

Roles belong to the whole server. Its first installation has ``fencepost_owner`` and so on, and each
further one has a longer prefix. No setting names the prefix: ``role_prefix`` in ``conditions.sql``
reads it from the system catalogue.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Roles:
    """The roles whose names begin with ``prefix``. No name needs quotes in SQL."""

    prefix: str

    def of(self, purpose: str) -> str:
        """Return the name of the role ``owner``, ``worker`` and so on."""
        return f"{self.prefix}_{purpose}"

    @property
    def owner(self) -> str:
        """It owns every object."""
        return self.of("owner")

    @property
    def worker(self) -> str:
        """Workers run as it."""
        return self.of("worker")

    @property
    def dashboard(self) -> str:
        """The dashboard and commands run as it."""
        return self.of("dashboard")

    @property
    def producer(self) -> str:
        """Applications publish as it."""
        return self.of("producer")

    @property
    def tenant(self) -> str:
        """Customers' requests run as it."""
        return self.of("tenant")

    @property
    def for_logins(self) -> tuple[str, ...]:
        """The roles that logins get. The tenants' role is granted to the dashboard's."""
        return self.owner, self.worker, self.dashboard, self.producer

    @property
    def all(self) -> tuple[str, ...]:
        """The five roles."""
        return *self.for_logins, self.tenant


USUAL_ROLES: Final = Roles("fencepost")
"""The roles that the manual names."""
