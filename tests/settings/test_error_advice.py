"""Following the advice in an error about settings fixes that error."""

import re
import shlex

import pytest

from fencepost.cli.session import require_embedded_db_exists
from fencepost.errors import FencepostError
from fencepost.settings import Settings
from fencepost.settings.producing import load_producer_settings
from fencepost.subscriptions.urls import check_url


def refusal_of(function, *arguments):
    with pytest.raises(FencepostError) as raised:
        function(*arguments)
    return str(raised.value)


def exported(message):
    words = shlex.split(re.search(r"export ([^`;]+)", message)[1])
    return dict(word.split("=", 1) for word in words)


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize(
    "origin", ["http://localhost", "https://shop.localhost", "https://[::1]", "http://10.1.2.3"]
)
def test_advised_export_allows_a_private_endpoint_and_keeps_other_networks(origin, tenant):
    environ = {
        "FENCEPOST_ALLOW_HTTP": "0",
        "FENCEPOST_ALLOW_NETWORKS": "192.168.0.0/24",
        "FENCEPOST_TENANT_ALLOW_NETWORKS": "192.168.0.0/24",
    }
    url = f"{origin}:3000/hooks"
    rules = Settings.load(environ).endpoint_url_rules
    assert "FENCEPOST" not in refusal_of(check_url, url, rules.with_customer_safe_errors())
    message = refusal_of(check_url, url, rules.for_subscription_tenant(tenant))
    assert "restart" in message
    rules = Settings.load(environ | exported(message)).endpoint_url_rules.for_subscription_tenant(
        tenant
    )
    check_url(url, rules)
    check_url("https://192.168.0.9/", rules)


def test_no_export_is_advised_for_a_url_on_the_dashboards_own_port():
    rules = Settings.load({"FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8"}).endpoint_url_rules
    assert "export" not in refusal_of(check_url, "http://127.0.0.1:8080/", rules)


@pytest.fixture
def project(tmp_path):
    """A directory in which `fencepost up` has run."""
    for folder in (".fencepost/postgres", "src/shop"):
        (tmp_path / "my shop" / folder).mkdir(parents=True)
    return tmp_path / "my shop"


def find_keys(environ):
    load_producer_settings(environ).keyring()


def find_database(environ):
    require_embedded_db_exists(Settings.load(environ))


@pytest.mark.parametrize("find", [find_keys, find_database])
def test_advised_export_finds_the_embedded_installation_from_another_directory(
    find, project, monkeypatch
):
    for directory in (project / "src/shop", project.parent):
        monkeypatch.chdir(directory)
        message = refusal_of(find, {})
        assert "openssl" not in message
        assert ("DIRECTORY" in message) == (directory == project.parent)
        find(exported(message.replace("DIRECTORY", shlex.quote(str(project)))))


def test_a_producer_with_a_url_but_no_keys_is_advised_to_unset_the_url(project, monkeypatch):
    monkeypatch.chdir(project)
    message = refusal_of(find_keys, {"FENCEPOST_DATABASE_URL": "postgresql:///fencepost"})
    assert "unset FENCEPOST_DATABASE_URL" in message
    find_keys({})
