"""Runs the revisions on the connection provided by ``fencepost.store.installation.upgrade``."""

from alembic import context

context.configure(
    connection=context.config.attributes["connection"],
    target_metadata=None,
    version_table="fencepost_schema_version",
    version_table_schema=context.config.attributes["schema"],
    transaction_per_migration=True,
    on_version_apply=context.config.attributes.get("after_revision"),
)
with context.begin_transaction():
    context.run_migrations()
