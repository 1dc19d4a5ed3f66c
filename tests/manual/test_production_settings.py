"""Every way to a new production installation retries the answers of a customer's proxy."""

import re

import pytest
import yaml

from fencepost.deliveries.retry import ENDPOINT_STATUSES
from support import ROOT


@pytest.mark.parametrize(
    "path",
    [
        "docs/reference/subscriptions.md",
        "deploy/compose/settings.env",
        "deploy/kubernetes/kustomization.yaml",
        *(f"docs/guides/{name}.md" for name in ("platforms", "django", "fastapi", "flask")),
    ],
)
def test_an_installation_sets_the_retry_statuses(settings, path):
    (text,) = re.findall(r"FENCEPOST_RETRY_STATUSES=([\d,]+)", (ROOT / path).read_text())
    assert settings(retry_statuses=text).conventions.retry_statuses == ENDPOINT_STATUSES


@pytest.mark.parametrize("name", ["dashboard", "worker", "migrate"])
def test_every_process_reads_the_shared_settings(name):
    deploy = ROOT / "deploy"
    services = yaml.safe_load((deploy / "compose/compose.yaml").read_text())["services"]
    assert services[name]["env_file"] == "settings.env"
    assert "configMapRef: {name: fencepost}" in (deploy / f"kubernetes/{name}.yaml").read_text()
    (unit,) = deploy.glob(f"systemd/fencepost-{name}*.service")
    assert "FENCEPOST_CONFIG=/etc/fencepost/fencepost.conf" in unit.read_text()
