"""A repeated import matches the existing subscriptions, also after changes in the old sender."""

import itertools

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from support.svix import TOKEN, FakeSvix

pytestmark = pytest.mark.slow

URL = "https://a.example"
HEADINGS = "id,tenant,url,secret,events"
ONE = f"1,acme,{URL}/in,one,a"
TWIN = f"2,acme,{URL}/in,two,b"
IMPORT = ("import", "csv", "--signature-scheme=github")


@pytest.fixture
def imported(fencepost):
    def run(rows, *flags, headings=HEADINGS, status=0):
        table = "\n".join([headings, *rows])
        file = fencepost.run_quietly(*IMPORT, "-", "-o-", stdin=table, status=status).stdout
        return fencepost.run("apply", "-f-", *flags, stdin=file).stdout

    return run


@pytest.fixture
def stored(records):
    """Return the subscriptions' ids by their event types."""
    query = """SELECT array_to_string(event_types, ''), id FROM webhook_subscriptions
                WHERE removed_at IS NULL"""
    return lambda: dict(records.conn.execute(query).fetchall())


ROW = st.tuples(
    st.sampled_from([f"{URL}/in", "https://A.example/in"]),
    st.sampled_from(["one", "two"]),
    st.sampled_from(["a", "b", "b;a", "*"]),
    st.sampled_from("tf"),
    st.sampled_from(["", "PUT"]),
    st.sampled_from(["", "{X-A: b}", "{User-Agent: b}"]),
)
TENANTS = itertools.count()


@pytest.mark.parametrize("ids", ["123456", "      ", "1 2 3 "], ids=["ids", "none", "some"])
@settings(max_examples=10, derandomize=True, suppress_health_check=list(HealthCheck))
@given(cells=st.lists(ROW, min_size=3, max_size=6), data=st.data())
def test_importing_again_in_any_order_changes_nothing(imported, ids, cells, data):
    headings = f"{HEADINGS},active,method,headers"
    tenant = f"t{next(TENANTS)}"
    rows = [",".join([id_, tenant, *row]) for id_, row in zip(ids, cells, strict=False)]
    order = data.draw(st.permutations(range(len(rows))))
    imported(rows, headings=headings)
    said = imported([rows[at] for at in reversed(order)], "--prune", headings=headings)
    assert said.startswith("0 added, 0 updated, 0 removed")


def test_row_with_a_known_id_updates_the_subscriptions_url_and_secret(imported, stored):
    imported([ONE, TWIN])
    before = stored()
    rows = [TWIN, "1,acme,https://b.example/in,new,a"]
    said = imported(rows, "--prune")
    assert "0 added, 1 updated, 0 removed" in said
    assert "another table's endpoint" in said
    assert stored() == before
    assert "2 unchanged" in imported(rows, "--prune")


def test_a_new_id_does_not_inherit_from_a_deleted_endpoint(imported):
    imported([ONE])
    assert "1 added, 0 updated, 1 removed" in imported([TWIN], "--prune")


def test_new_id_with_a_known_url_and_secret_adds_a_subscription(imported, stored):
    imported([ONE])
    imported([f"b1,acme,{URL}/in,one,b"])
    assert stored().keys() == set("ab")


def test_plan_warns_when_a_known_id_has_a_new_url_or_tenant(imported, fencepost):
    imported([ONE])
    assert "another table's" in imported([f"1,acme,{URL}/x,one,a"])
    table = f"{HEADINGS}\n1,globex,{URL}/x,one,a"
    file = fencepost.run_quietly(*IMPORT, "-", "-o-", stdin=table).stdout
    assert "the events of 'acme'" in fencepost.run("apply", "-f-", stdin=file).stderr


@pytest.mark.parametrize("step", [1, -1])
def test_disabling_a_merged_row_keeps_the_subscription_for_the_other_row(imported, stored, step):
    rows = [f"{ONE},t", f"2,acme,{URL}/in,one,b,t"]
    imported(rows, headings=f"{HEADINGS},active")
    before = stored()
    imported([f"{ONE},f", rows[1]][::step], headings=f"{HEADINGS},active")
    assert stored()["b"] == before["ab"]


def test_cleared_http_method_resets_to_the_installations_default(fencepost, records):
    for method in ("PATCH", ""):
        table = f"{HEADINGS},method\n{ONE},{method}"
        file = fencepost.run_quietly(*IMPORT, "-", "-o-", stdin=table, http_method="PUT").stdout
        fencepost.run("apply", "-f-", stdin=file, http_method="PUT")
    assert records.value("SELECT http_method FROM webhook_subscriptions") == "PUT"


def test_plan_names_adopted_subscriptions_and_prunes_no_other(imported, fencepost):
    common = f"tenant: acme, url: '{URL}/in', signature_scheme: github"
    entries = f"{{name: pilot, secret: one, {common}}}, {{name: ERP 3f9a1c, {common}}}"
    fencepost.run("apply", "-f-", stdin=f"subscriptions: [{entries}]")
    assert "the row replaces its settings" in imported([ONE])
    file = fencepost.run_quietly(*IMPORT, "-", "-o-", stdin=f"{HEADINGS}\n{ONE}").stdout
    assert "ERP 3f9a1c" not in fencepost.run("apply", "-f-", "--prune", stdin=file).stdout


def test_pruning_with_an_import_spares_the_tenants_settings(fencepost):
    ours = "tenants: [{id: globex, features: [beta]}]"
    fencepost.run("apply", "-f-", stdin=ours)
    fencepost.run("apply", "-f-", "--prune", stdin="x-imported: true\ntenants: [id: acme]")
    fencepost.run("apply", "-f-", "--exit-code", stdin=ours)


def test_deleted_row_is_left_out_but_a_live_row_with_its_url_is_kept(imported, stored):
    twin = f"2,acme,{URL}/in,one,b"
    imported([ONE, twin])
    before = stored()
    imported([f"{ONE},2026-01-05", f"{twin},"], headings=f"{HEADINGS},deleted_at", status=3)
    assert stored() == {"b": before["ab"]}


def test_merged_subscription_is_kept_when_one_row_changes_its_url(imported, stored):
    second = TWIN.replace("two", "one")
    imported([ONE, second])
    before = stored()
    imported([ONE.replace("/in", "/new"), second], "--prune")
    assert stored()["b"] == before["ab"]


def test_subscriptions_imported_without_ids_are_adopted(imported, stored):
    typed = "https://A.example"  # which is stored in lower case
    merged = [f"3,acme,{URL}/rows,three,c", f"4,acme,{URL}/rows,three,d"]
    rows = [ONE, TWIN, *merged, f"5,acme,{typed}/old,five,e", f"6,acme,{typed}/gone,six,f"]
    imported(["," + row.partition(",")[2] for row in rows])
    before = stored()
    rows = [row.replace("/old", "/new") for row in reversed(rows[:-1])]
    assert "1 to add" in imported([f"b1,acme,{URL}/refunds,five,r"], "--dry-run")
    assert "0 added, 3 updated" in imported(rows[1:])
    said = imported(rows, "--prune")
    assert "0 added, 1 updated, 1 removed" in said
    assert "secret" not in said
    assert stored() | {"f": before["f"]} == before


def test_prune_spares_manually_added_subscriptions_and_left_out_rows(imported, stored, fencepost):
    for tenant, type_ in (("'*'", "x"), ("null", "y"), ("acme", "z")):
        entry = f"name: sync 202601, tenant: {tenant}, url: '{URL}/in', event_types: {type_}"
        fencepost.run("apply", "-f-", stdin=f"subscriptions: [{{{entry}}}]")
    imported([ONE, TWIN, ",acme,https://A.example/gone,three,c"])
    imported([ONE, f"2,acme,{URL}/new,,b"], "--prune", status=3)
    assert stored().keys() == set("abxyz")


def test_import_ids_survive_export_and_apply(imported, stored, fencepost):
    imported([ONE, TWIN])
    key = fencepost.run("keys", "public").stdout.strip()
    file = fencepost.run("export", "--seal-for", key).stdout
    fencepost.run("apply", "-f-", "--exit-code", stdin=file)
    fencepost.run("apply", "-f-", "--prune", "--tenant=acme", stdin="subscriptions: []")
    assert "2 added" in fencepost.run("apply", "-f-", stdin=file).stdout
    before = stored()
    imported([TWIN, f"1,acme,{URL}/new,new,a"], "--prune")
    assert stored() == before
    assert "0 added, 1 updated" in fencepost.run("apply", "-f-", stdin=file).stdout


def test_an_endpoint_of_svix_is_known_by_its_id(fencepost):
    fencepost.run("apply", "-f-", stdin="event_types: [name: ours]")
    for path in ("old", "new"):
        with FakeSvix() as svix:
            svix.event_type("theirs")
            svix.endpoint(svix.app("acme"), f"{URL}/{path}", secret=f"whsec_{path}A")
            command = ("import", "svix", "--url", svix.url, "--token-file=-", "-o-")
            file = fencepost.run(*command, stdin=TOKEN).stdout
        said = fencepost.run("apply", "-f-", "--prune", stdin=file).stdout
    assert "0 added, 1 updated, 0 removed" in said
