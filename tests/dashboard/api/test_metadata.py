"""A subscription's metadata, which is the application's, and managed subscriptions."""

from uuid import uuid4

import pytest

from support.dashboard import Api

HIDDEN = "crm-4711"


@pytest.fixture
def tenant():
    return f"tenant-{uuid4().hex}"


@pytest.fixture(params=["customer", "admin"])
def bound(request, api, tenant):
    """A customer's token, and an operator's that is bound to the tenant."""
    api.post("/tenants", json={"tenant": tenant}, status=201)
    terms = {"name": uuid4().hex, "role": request.param, "tenant": tenant}
    return Api(api.client, {"admin": api.post("/tokens", json=terms, status=201)["token"]})


def path_of(sub):
    return f"/subscriptions/{sub['id']}"


def test_a_patch_changes_only_the_keys_that_it_names(api):
    sub = api.subscribe(metadata={"a": "1", "b": "2", "c": " 日本 🎉 ", "d": "4"})
    assert api.patch(path_of(sub), json={"name": "other"})["metadata"] == sub["metadata"]
    changed = api.patch(path_of(sub), json={"metadata": {"a": None, "b": "", "d": "x", "e": 5}})
    assert changed["metadata"] == {"c": " 日本 🎉 ", "d": "x", "e": "5"}
    assert api.patch(path_of(sub), json={"metadata": None})["metadata"] == {}


@pytest.mark.parametrize(
    "metadata",
    [
        "a=1", ["a"], {"a": 1.5}, {"a": {"b": "c"}}, {"a": "\0"}, {"a": "x\ny"}, {"a": "\u202e"},
        {"a": "x" * 501}, {"": "x"}, {"a=b": "x"}, {"a\n": "x"}, {"ä": "x"}, {"k" * 41: "x"},
        {f"new{n}": "x" for n in range(20)},
    ],
)  # fmt: skip
def test_bad_metadata_is_refused_and_changes_nothing(api, metadata):
    sub = api.subscribe(metadata={"k" * 40: "x" * 500})
    api.patch(path_of(sub), json={"metadata": metadata}, status=422)
    assert api.get(path_of(sub))["metadata"] == sub["metadata"]


def test_the_list_has_those_that_match_every_pair(api, tenant):
    first = api.subscribe(metadata={"crm": tenant, "zap": "a=1"})["id"]
    second = api.subscribe(metadata={"crm": tenant, "zap": "2"})["id"]
    api.subscribe(metadata={"other": tenant})

    def listed(*pairs, **query):
        return api.get("/subscriptions", query_string={"metadata": pairs, **query})

    assert [each["id"] for each in listed(f"crm={tenant}", "zap=a=1")["data"]] == [first]
    page = listed(f"crm={tenant}", limit=1)
    rest = listed(f"crm={tenant}", after=page["next"])
    assert [each["id"] for each in page["data"] + rest["data"]] == [second, first]
    for bad in ("crm", "crm=", "=x", "crm=1&metadata=crm=2"):
        api.get(f"/subscriptions?metadata={bad}", status=422)


def test_a_tenant_never_sees_metadata_and_its_edits_keep_it(api, bound, tenant, owner):
    sub = api.subscribe(tenant=tenant, metadata={"crm": "old"})
    api.patch(path_of(sub), json={"metadata": {"crm": HIDDEN}})
    answers = [
        bound.get(path_of(sub)),
        bound.patch(path_of(sub), json={"name": "mine"}),
        bound.post(f"{path_of(sub)}/pause", json={}),
        *bound.get("/subscriptions")["data"],
    ]
    assert [each["metadata"] for each in answers] == [{}] * 4
    for value in (HIDDEN, "wrong"):
        bound.get(f"/subscriptions?metadata=crm={value}", status=403)
    for fields in ({"metadata": None}, {"metadata": {"crm": None}}, {"managed": True}):
        bound.patch(path_of(sub), json=fields, status=403)
    for fields in ({"metadata": {"a": "1"}}, {"managed": True}):
        bound.post("/subscriptions", json={"name": "n", "url": sub["url"], **fields}, status=403)
    assert api.get(path_of(sub))["metadata"] == {"crm": HIDDEN}
    assert HIDDEN not in str(
        owner.execute("SELECT params FROM webhook_operator_actions").fetchall()
    )


def test_a_tenant_can_read_and_test_a_managed_subscription_but_not_change_it(api, bound, tenant):
    sub = api.subscribe(tenant=tenant, managed=True, url="http://127.0.0.1:9009/hook?key=hush")
    path = path_of(sub)
    api.post(f"{path}/pause", json={})
    before = api.get(path)
    seen = bound.get(path)
    assert seen["managed"]
    assert "hush" in before["url"]
    assert "hush" not in seen["url"]
    bound.patch(path, json={"name": "mine"}, status=403)
    bound.call("DELETE", path, status=403)
    bound.post(f"{path}/pause", json={"off": True}, status=403)
    bound.post(f"{path}/resume", json={"waiting": "discard"}, status=403)
    for action in ("pause", "resume", "reveal-secret", "rotate-secret", "revoke-secret"):
        bound.post(f"{path}/{action}", json={}, status=403)
    assert api.get(path) == before
    bound.post(f"{path}/test", json={}, status=202)
    api.patch(path, json={"managed": False})
    bound.patch(path, json={"name": "mine"})
