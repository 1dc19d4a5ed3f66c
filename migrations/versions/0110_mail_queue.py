"""An e-mail costs the same however many wait, and the operators' go first.

Locks: SHARE UPDATE EXCLUSIVE on the mail, which blocks neither reads nor writes; SHARE if there is
none. Each index build waits up to 30 seconds for each older transaction.
"""

from fencepost.store.schema import build_indexes, execute_sql

revision = "0110"
down_revision = "0109"


def upgrade() -> None:
    """Both indexes hold only unsent messages."""
    build_indexes(execute_sql(), "0110_mail_queue.sql")
