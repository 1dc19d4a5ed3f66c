"""Every process of a production installation has the same settings."""

import pytest
import yaml

from support import ROOT


@pytest.mark.parametrize("name", ["dashboard", "worker", "migrate"])
def test_every_process_reads_the_shared_settings(name):
    deploy = ROOT / "deploy"
    services = yaml.safe_load((deploy / "compose/compose.yaml").read_text())["services"]
    assert services[name]["env_file"] == "settings.env"
    assert "configMapRef: {name: fencepost}" in (deploy / f"kubernetes/{name}.yaml").read_text()
    (unit,) = deploy.glob(f"systemd/fencepost-{name}*.service")
    assert "FENCEPOST_CONFIG=/etc/fencepost/fencepost.conf" in unit.read_text()
