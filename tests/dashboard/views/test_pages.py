"""Behaviour common to all pages: headers, htmx fragments, ETags, errors and trusted hosts."""

import re
from collections.abc import Callable
from typing import Any
from uuid import UUID, uuid4

import pytest
from flask import Flask, request
from flask.testing import FlaskClient
from werkzeug.test import create_environ

from fencepost.dashboard.security import CONTENT_SECURITY_POLICY
from fencepost.store.statistics import dead_groups
from support.example_pages import PUBLIC_PAGES, PagePaths, page_paths, pages
from support.factories import stop_time
from support.records import Records
from support.transitions import roll

HX = {"HX-Request": "true"}


def asking(target: str, **more: str) -> dict[str, str]:
    return {**HX, "HX-Target": target, **more}


@pytest.fixture
def places(records: Records) -> PagePaths:
    return page_paths(records)


@pytest.fixture
def paths(places: PagePaths) -> list[str]:
    """The paths of every page that needs a login, in each of its variants."""
    return [path for name, found in places.items() if name not in PUBLIC_PAGES for path in found]


def test_every_page_has_an_example(app: Flask, places: PagePaths) -> None:
    assert {rule.endpoint for rule in pages(app)} == set(places)


@pytest.mark.slow
def test_every_page_responds_with_security_headers(admin: FlaskClient, paths: list[str]) -> None:
    for path in [*paths, "/nowhere", "/login"]:
        answer = admin.get(path)
        assert answer.status_code == {"/nowhere": 404, "/login": 303}.get(path, 200), path
        assert answer.headers["Content-Security-Policy"] == CONTENT_SECURITY_POLICY
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
        assert answer.headers["Referrer-Policy"] == "same-origin"
        assert answer.headers["X-Robots-Tag"] == "noindex"
        assert answer.headers["Cache-Control"] == "no-store"


@pytest.mark.slow
def test_no_link_of_a_page_is_dead(admin: FlaskClient, paths: list[str]) -> None:
    """Each page is visited, and each value of each parameter once for each route."""
    seen = set()
    wanted = set(paths)
    while wanted:
        path = min(wanted)
        wanted.remove(path)
        page, _, query = re.sub(r"\b(from|to)=\d{4}-[^&]*", r"\1=", path).partition("?")
        route = re.sub(r"[0-9a-f-]{36}", "ID", page)
        traits = {page, *((route, parameter) for parameter in query.split("&"))}
        if traits <= seen:
            continue
        seen |= traits
        answer = admin.get(path)
        assert answer.status_code in {200, 302, 303}, path
        found = re.findall(r'(?:href|src|hx-get)="(/[^"#]*)"', answer.data.decode(errors="replace"))
        answer.close()  # a static file's response holds an open file
        wanted |= {each.replace("&amp;", "&") for each in found}
    assert len(seen) > 25


@pytest.mark.slow
def test_a_page_has_no_inline_style_or_script(admin: FlaskClient, paths: list[str]) -> None:
    for path in paths:
        page = admin.get(path).text
        assert not re.search(r"<[^>]+\sstyle=", page), path
        assert not re.search(r"<script(?![^>]*\ssrc=)", page), path
        assert not re.search(r"<[^>]+\son[a-z]+=", page), path
        assert "<style" not in page


def test_list_returns_only_the_block_named_by_hx_target(viewer: FlaskClient) -> None:
    for path in ("/deliveries", "/dlq"):
        block = viewer.get(path, headers=asking("div#results"))
        assert block.text.lstrip().startswith('<div id="results">')
        assert "<html" not in block.text
        page = viewer.get(path)
        assert "<html" in page.text
        for answer in (block, page):
            assert answer.headers["Vary"] == "HX-Request, HX-Target, Cookie"


@pytest.mark.parametrize(
    ("path", "section"),
    [
        ("/subscriptions", 'aria-current="page">Subscriptions'),
        ("/subscriptions/new", 'aria-current="true">Subscriptions'),
        ("/deliveries/{}", 'aria-current="true">Deliveries'),
    ],
)
def test_navigation_marks_the_current_section(
    admin: FlaskClient, records: Records, path: str, section: str
) -> None:
    (delivery,) = records.deliveries(records.subscription().id)
    nav = admin.get(path.format(delivery)).text.partition("</nav>")[0]
    assert section in re.sub(r"<svg.*?</svg>| class=\"apart\"", "", nav)
    assert nav.count("aria-current") == 1


@pytest.mark.parametrize(
    "headers",
    [
        asking("div#page"),
        asking("div"),
        {"HX-Target": "div#results"},
    ],
)
def test_request_without_a_usable_htmx_target_gets_the_full_page(
    viewer: FlaskClient, headers: dict[str, str]
) -> None:
    assert "<html" in viewer.get("/deliveries", headers=headers).text


def regions_of(client: FlaskClient, paths: list[str]) -> list[str]:
    """Return the URLs of all regions on these pages."""
    told = "".join(client.get(path).text for path in paths)
    return sorted(
        set(re.findall(r'hx-get="(/_f/[^"]*)"(?! hx-trigger="(?:intersect|input))', told))
    )


@pytest.mark.slow
def test_unchanged_region_returns_304(
    app: Flask, admin: FlaskClient, paths: list[str], records: Records
) -> None:
    found = regions_of(admin, paths)
    regions = {rule.rule for rule in app.url_map.iter_rules() if rule.rule.startswith("/_f/")}
    assert len(found) >= len(regions)
    stop_time(records.conn, records.value("SELECT fencepost_now()"))  # some follow the clock
    for path in sorted(each.replace("&amp;", "&") for each in found):
        answer = admin.get(path, headers=HX)
        assert answer.status_code == 200, path
        assert answer.headers["Cache-Control"] == "private, no-cache"
        assert "HX-Request" in answer.headers["Vary"]
        tag = answer.headers["ETag"]
        assert tag.startswith('W/"')
        again = admin.get(path, headers={**HX, "If-None-Match": tag})
        assert (again.status_code, again.data) == (304, b""), path
        assert admin.post(path).status_code == 405
    (waiting,) = records.deliveries(records.subscription("other").id)
    before = admin.get(f"/_f/deliveries/{waiting}/timeline").headers["ETag"]
    records.send(waiting, 200)
    after = admin.get(f"/_f/deliveries/{waiting}/timeline", headers={"If-None-Match": before})
    assert after.status_code == 200


@pytest.mark.slow
def test_every_regions_etag_changes_with_the_login(admin, paths, records):
    found = [each.replace("&amp;", "&") for each in regions_of(admin, paths)]
    stop_time(records.conn, records.value("SELECT fencepost_now()"))
    tags = {path: admin.get(path, headers=HX).headers["ETag"] for path in found}
    admin.set_cookie("fencepost_session", records.user("next", "admin"))
    for path, tag in tags.items():
        assert admin.get(path, headers={**HX, "If-None-Match": tag}).status_code == 200, path


TOKEN = re.compile(r'name="csrf_token" value="([^"]*)"')


@pytest.mark.slow
def test_a_shared_region_differs_only_in_its_form_tokens(
    app: Flask, admin: FlaskClient, paths: list[str], records: Records
) -> None:
    other, shared, with_forms = app.test_client(), set(), set()
    other.set_cookie("fencepost_session", records.user("somebody else", "admin"))
    stop_time(records.conn, records.value("SELECT fencepost_now()"))
    for path in (each.replace("&amp;", "&") for each in regions_of(admin, paths)):
        with app.test_request_context(path):
            view = app.view_functions[request.endpoint or ""]
        if hasattr(view, "__wrapped__"):
            shared.add(view.__name__)
            own, others = (TOKEN.split(each.get(path).text) for each in (admin, other))
            assert own[::2] == others[::2], path
            assert all(own[1::2])
            assert set(own[1::2]).isdisjoint(others[1::2])
            with_forms |= {view.__name__} if own[1:] else set()
    assert shared >= {"refresh_tiles", "refresh_dlq_count", "state_region"}
    assert "refresh_groups" in with_forms


def test_logged_out_region_request_redirects_to_login_with_the_page_as_next(app: Flask) -> None:
    headers = asking("div#timeline", **{"HX-Current-URL": "http://localhost/deliveries/1?x=2"})
    answer = app.test_client().get(f"/_f/deliveries/{uuid4()}/timeline", headers=headers)
    assert answer.status_code == 401
    assert answer.headers["HX-Redirect"] == "/login?next=/deliveries/1?x%3D2"


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("state=XXX", "state"), ("sub=1", "sub"), ("limit=0", "limit"), ("limit=1000000", "limit"),
        ("limit=abc", "limit"), ("after=x", "after"), ("before=x", "before"),
        ("after=a&before=b", "before"), ("from=9999-99-99", "from"), ("code=1e3", "code"),
        ("min_attempts=-1", "min_attempts"), ("err=drop", "err"), ("q=%00", "q"),
        ("from=-1h&to=-2h", "from"), (f"q={'x' * 10_000}", "q"),
    ],
)  # fmt: skip
def test_invalid_list_parameter_gets_422_naming_the_field(
    viewer: FlaskClient, query: str, field: str
) -> None:
    for path in ("/deliveries", "/dlq"):
        answer = viewer.get(f"{path}?{query}")
        if path == "/dlq" and field == "state" and answer.status_code == 200:
            continue
        assert answer.status_code == 422, path
        assert f'data-field="{field}"' in answer.text
        assert "Traceback" not in answer.text


@pytest.mark.parametrize("query", ["page=-1", "sort=id;drop", "state[]=x", "nonsense=1", "state="])
def test_unknown_parameter_is_ignored(viewer: FlaskClient, query: str) -> None:
    assert viewer.get(f"/deliveries?{query}").status_code == 200


@pytest.mark.bad_input(77)
@pytest.mark.parametrize("query", ["q=%25", "q=_", "q=%5C", "q=%27", "type=a_b", "worker=%25"])
def test_sql_wildcards_in_filters_match_literally(
    viewer: FlaskClient, records: Records, query: str
) -> None:
    records.deliveries(records.subscription().id)
    assert "0 match." in viewer.get(f"/deliveries?{query}").text


@pytest.mark.bad_input(74)
def test_cursor_gets_422_if_altered_or_used_with_another_filter(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    records.deliveries(sub.id, 30)
    page = viewer.get("/deliveries?limit=25").text
    next_url = re.search(r'rel="next" href="([^"]+)"', page)
    assert next_url is not None
    url = next_url[1].replace("&amp;", "&")
    assert "5 shown" in viewer.get(url).text
    assert viewer.get(f"{url}&state=dlq").status_code == 422
    assert viewer.get(f"{url[:-1]}!").status_code == 422


def test_delivery_pagination_has_no_gaps_or_duplicates(
    viewer: FlaskClient, records: Records
) -> None:
    ids = records.deliveries(records.subscription().id, 60)
    seen: list[str] = []
    url: str | None = "/deliveries?limit=25"
    while url is not None:
        page = viewer.get(url).text
        seen += re.findall(r'data-testid="row-([^"]+)"', page)
        found = re.search(r'rel="next" href="([^"]+)"', page)
        url = found[1].replace("&amp;", "&") if found else None
    assert [UUID(each) for each in seen] == sorted(ids, reverse=True)


@pytest.mark.bad_input(79)
@pytest.mark.parametrize(
    "path",
    [
        "/deliveries/{id}", "/deliveries/nope", "/deliveries/{id}/confirm/replay", "/replays/{id}",
        "/subscriptions/{id}", "/subscriptions/x%00y", "/events/{id}", "/events/{ID}",
        "/_f/deliveries/{id}/timeline", "/_f/replays/{id}/progress", "/nowhere", "/static/app.css",
    ],
)  # fmt: skip
def test_unknown_id_or_path_gets_404(operator: FlaskClient, path: str) -> None:
    id_ = str(uuid4())
    answer = operator.get(path.format(id=id_, ID=id_.upper()))
    assert answer.status_code == 404
    if "{id}" in path:
        assert id_ in answer.text


def test_htmx_request_gets_its_error_as_plain_text(operator: FlaskClient) -> None:
    answer = operator.get(f"/_f/deliveries/{uuid4()}/timeline", headers=HX)
    assert answer.mimetype == "text/plain"
    assert answer.text.startswith("There is no delivery")


@pytest.mark.bad_input(72, 87)
def test_html_in_names_and_queries_is_escaped(admin: FlaskClient, records: Records) -> None:
    hostile = "<img src=x onerror=alert(1)>\"'</script>"
    sub = records.subscription(hostile)
    (delivery,) = records.deliveries(sub.id)
    records.send(delivery, 503)
    records.send(delivery, 200)
    roll(records.conn)
    for path in ("/overview", "/deliveries", f"/deliveries/{delivery}", "/subscriptions",
                 "/deliveries?counted=total&min_ms=0",
                 f"/subscriptions/{sub.id}", f"/deliveries?sub={sub.id}"):  # fmt: skip
        page = admin.get(path).text
        assert "&lt;img src=x" in page
        assert "<img" not in page
    assert "<img" not in admin.get(f"/deliveries?q={hostile}").text


@pytest.mark.bad_input(91)
@pytest.mark.parametrize(
    "headers", [{"Host": "evil.example"}, {"Host": "evil.example:80"}, {"Host": "localhost.evil"}]
)
def test_untrusted_host_header_gets_400(viewer: FlaskClient, headers: dict[str, str]) -> None:
    assert viewer.get("/overview", headers=headers).status_code == 400


@pytest.mark.parametrize("bind", ["[::1]:8080", "[2001:db8::7]:8080", "[::]:8080", "127.0.0.1:80"])
def test_bind_address_is_a_trusted_host_and_other_hosts_get_400(
    make_app: Callable[..., Flask], bind: str
) -> None:
    app = make_app(bind=bind)

    def status(host):  # older versions of the test client refuse to send a malformed host
        request = create_environ("/robots.txt", headers={"Host": host})
        return app.response_class.from_app(app, request, buffered=True).status_code

    own = "[::1]:8080" if bind == "[::]:8080" else bind
    assert status(own) == 200
    for other in ("[2001:db8::8]:8080", "evil.example", "[::1].evil.example", ""):
        assert status(other) == 400


@pytest.mark.bad_input(91)
def test_forwarded_headers_are_used_only_with_proxy_hops(
    viewer: FlaskClient, make_app: Callable[..., Flask]
) -> None:
    forwarded = {"X-Forwarded-Host": "evil.example", "X-Forwarded-Proto": "https"}
    answer = viewer.get("/login", headers=forwarded)
    assert answer.status_code == 303
    assert "Strict-Transport-Security" not in answer.headers
    behind = make_app(proxy_hops=1, trusted_hosts="hooks.example.com").test_client()
    named = {"X-Forwarded-Host": "hooks.example.com", "X-Forwarded-Proto": "https"}
    assert behind.get("/login", headers=named).status_code == 200
    assert behind.get("/login", headers=forwarded).status_code == 400


def test_only_a_paused_subscriptions_waiting_deliveries_are_shown_as_held(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    (waiting,), (dead,) = records.deliveries(sub.id), records.dead(sub.id, 1)
    pause = "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'theirs', "
    records.conn.execute(f"{pause} paused_at = fencepost_now()")
    assert "It is held: its subscription is paused (theirs)." in page(viewer, waiting)
    assert "It is held" not in page(viewer, dead)
    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = fencepost_now()")
    assert "It is held" not in page(viewer, waiting)


def page(client: FlaskClient, delivery: UUID) -> str:
    return client.get(f"/deliveries/{delivery}").text


def test_dead_letter_metric_uses_the_cached_count_for_a_large_dlq(
    viewer: FlaskClient, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    def told() -> float:
        found = re.search(
            r"^fencepost_dead_letters (\S+)$", viewer.get("/metrics").text, re.MULTILINE
        )
        assert found is not None
        return float(found[1])

    monkeypatch.setattr(dead_groups, "DLQ_SIZE_CACHE_THRESHOLD", 2)
    sub = records.subscription()
    records.dead(sub.id, 4)
    assert told() == 4
    with records.conn.transaction():
        dead_groups.recount_dead_letters(records.conn)
    records.dead(sub.id, 1)
    assert told() == 4


def test_probes_and_metrics_respond_and_readyz_fails_on_an_old_schema(
    app: Flask, viewer: FlaskClient, records: Records
) -> None:
    records.dead(records.subscription().id, 3)
    anybody = app.test_client()
    assert anybody.get("/healthz").json == {"status": "ok"}
    assert anybody.get("/readyz").json == {"status": "ok"}
    told: Any = viewer.get("/metrics").text
    assert "fencepost_dead_letters 3.0" in told
    records.conn.execute("UPDATE fencepost_schema_version SET version_num = '0000'")
    unready = anybody.get("/readyz")
    assert unready.status_code == 503
    assert "fencepost migrate" in unready.text


def test_notice_banner_is_escaped_has_a_link_and_is_hidden_from_tenants(make_app, records):
    app = make_app(notice="<b>Down</b> at noon. [Status](https://status.example/?a&b)")
    pages = [
        app.test_client().get("/deliveries", headers={"Authorization": f"Bearer {token}"}).text
        for token in (records.token("viewer"), records.token("viewer", tenant="acme"))
    ]
    link = '<a href="https://status.example/?a&amp;b">Status</a>'
    assert f"&lt;b&gt;Down&lt;/b&gt; at noon. {link}" in pages[0]
    assert "at noon" not in pages[1]
