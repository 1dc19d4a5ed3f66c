"""The optional groups of the subscription form."""

from playwright.sync_api import expect

from support.browser import violations


def test_expression_preview_works_with_or_without_javascript_and_enter_saves(site, new_page):
    sub = site.records.subscription("tried", event_types=["tried.here"])
    for payload in (b'{"total": 120}', b'{"total": 1}', b"{}"):
        (delivery,) = site.records.deliveries(sub.id, event_type="tried.here")
        site.records.give_payload(delivery, payload)
    for has_scripts in (True, False):
        page = new_page("admin", java_script_enabled=has_scripts)
        page.goto(f"/subscriptions/{sub.id}/edit")
        page.get_by_text("Filter and transformation").click()
        page.get_by_label("Filter", exact=True).fill("payload.total > 100")
        expect(page.get_by_label("Expression for the body")).to_be_hidden()
        page.get_by_label("Transformation").select_option("An expression")
        page.get_by_label("Expression for the body").fill('{"sum": payload.total}')
        page.get_by_role("button", name="Try on past events").click()
        for outcome in ("filter fails", "payload.total > 100 is false", '"sum": 120'):
            expect(page.get_by_test_id("trials")).to_contain_text(outcome)
        expect(page.get_by_test_id("trials")).to_be_in_viewport()
        assert not (has_scripts and violations(page))
    page.get_by_label("Name", exact=True).press("Enter")
    expect(page.get_by_text('{"sum": payload.total}')).to_be_visible()
    expect(page.get_by_role("heading", name="tried", exact=True)).to_be_visible()
