"""What a browser does to forms by itself: it restores choices, and keeps what was typed."""

from playwright.sync_api import expect

from support import factories


def test_back_shows_a_colleagues_change_instead_of_old_choices(site, new_page):
    edit = f"/subscriptions/{site.records.subscription('shared').id}/edit"
    ours, theirs = new_page("admin"), new_page("admin")
    ours.goto(edit)
    ours.locator("#retry_preset").select_option(index=1)
    ours.goto("/settings")
    theirs.goto(edit)
    theirs.get_by_text("Filter and transformation").click()
    theirs.locator("#transform_kind").select_option("slack")
    theirs.get_by_role("button", name="Save").click()
    theirs.wait_for_url("**tab=settings")
    ours.go_back()
    ours.locator("#name").fill("renamed")
    ours.get_by_role("button", name="Save").click()
    ours.wait_for_url("**tab=settings")
    ours.goto(edit)
    expect(ours.locator("#transform_kind")).to_have_value("slack")


def test_publishing_offers_the_types_example_until_a_payload_is_typed(site, page):
    factories.describe(site.records.conn, "offered.one", "Offered.", example={"a": "<b>&"})
    page.goto("/events/new")
    page.locator("#event_type").fill("offered.one")
    expect(page.locator("#payload")).to_have_value('{\n  "a": "<b>&"\n}')
    page.locator("#payload").fill("[1]")
    page.locator("#event_type").fill("offered.none")
    page.wait_for_function("() => payload.defaultValue.includes('id')")
    expect(page.locator("#payload")).to_have_value("[1]")
