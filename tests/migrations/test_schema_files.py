"""``migrations/schema`` shows the schema that the migrations build."""

import pytest
import schema_files
from schema_files import Entry, by_subject

TABLE = Entry("orders", "TABLE", is_for_tenants=False, sql="CREATE TABLE orders ();")


@pytest.mark.slow
def test_the_published_schema_is_current():
    assert schema_files.read() == schema_files.files(), "run: make docs"


@pytest.mark.parametrize(
    ("subjects", "message"),
    [
        ({"shop": {}}, "describe these in subjects.toml: orders"),
        ({"shop": {"orders": "Orders.", "carts": "Carts."}}, "are gone: carts"),
        ({"shop": {"orders": "Orders."}, "sales": {"orders": "Orders."}}, "twice.*: orders"),
    ],
)
def test_each_object_needs_exactly_one_description(subjects, message):
    with pytest.raises(ValueError, match=message):
        by_subject([TABLE], subjects)
