"""Single sign-on in Chromium: its cookie rules and the content security policy apply."""

import pytest
from playwright.sync_api import expect

from support.dashboard import stop
from support.openid import run_provider


@pytest.fixture(scope="module")
def sso_site(make_site):
    with run_provider() as provider:
        provider.person("u1", preferred_username="dana", groups=["sre"])
        settings = provider.register("http://127.0.0.1:") | {"oidc_name": "Okta"}
        environ = {f"FENCEPOST_{name.upper()}": value for name, value in settings.items()}
        site = make_site("sso", **environ)
        yield site
        stop(site.process)


@pytest.mark.parametrize("has_scripts", [True, False])
def test_sso_login_returns_to_the_requested_page(browser, sso_site, has_scripts):
    with browser.new_context(base_url=sso_site.url, java_script_enabled=has_scripts) as context:
        context.set_default_timeout(60_000)
        page = context.new_page()
        page.goto("/settings?saved=1")
        page.get_by_role("link", name="Log in with Okta").click()
        page.locator("input[name=sub]").fill("u1")
        page.locator("input[name=sub]").press("Enter")
        page.wait_for_url(f"{sso_site.url}/settings?saved=1")
        expect(page.locator("main")).to_contain_text("dana (operator)")
