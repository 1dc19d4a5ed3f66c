"""A test's database has nothing of the one whose files it reuses."""

from zlib import crc32

import psycopg
from psycopg.conninfo import conninfo_to_dict

CHANGES = (
    "UPDATE fencepost_schema_version SET version_num = 'x'",
    "DROP TABLE webhook_workers CASCADE",
    "CREATE TABLE added AS SELECT 1",
    "VACUUM FULL pg_class",
    "CHECKPOINT",
)


def test_new_database_has_no_byte_of_an_earlier_ones_changes(server, databases, fresh_database):
    def checksums(name):
        return {path.name: crc32(path.read_bytes()) for path in databases.folder(name).iterdir()}

    with fresh_database() as url:
        first = conninfo_to_dict(url)["dbname"]
        original = checksums(first)
        with psycopg.connect(server.superuser_url(first), autocommit=True) as conn:
            for change in CHANGES:
                conn.execute(change)
    with fresh_database() as url:
        assert checksums(conninfo_to_dict(url)["dbname"]) == original
