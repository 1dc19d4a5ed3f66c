"""Quick checks of the container files. tests/system/deploy runs them."""

import shutil
import subprocess

import kubernetes_validate
import pytest
import yaml

from fencepost.local.services import SHUTDOWN_GRACE_SECONDS
from fencepost.settings import Settings
from support import ROOT

BASE = ROOT / "deploy/kubernetes"
OBJECTS = {
    f"{each['kind']}/{each['metadata']['name']}": each
    for name in yaml.safe_load((BASE / "kustomization.yaml").read_bytes())["resources"]
    for each in yaml.safe_load_all((BASE / name).read_bytes())
}
PODS = {
    name: each["spec"]["template"] for name, each in OBJECTS.items() if "template" in each["spec"]
}


@pytest.mark.parametrize("version", ["1.27", "1.37"])
@pytest.mark.parametrize("name", OBJECTS)
def test_a_manifest_follows_the_kubernetes_schema(name, version):
    kubernetes_validate.validate(OBJECTS[name], version, strict=True)


@pytest.mark.parametrize("name", PODS)
def test_pod_has_a_restricted_security_context(name):
    pod = PODS[name]["spec"]
    assert pod["securityContext"]["runAsNonRoot"]
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    (container,) = pod["containers"]
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


def test_a_workers_grace_period_covers_the_longest_deadline(settings):
    needed = settings(deadline_seconds=300).deadline_seconds + SHUTDOWN_GRACE_SECONDS
    services = yaml.safe_load((ROOT / "deploy/compose/compose.yaml").read_bytes())["services"]
    assert int(services["worker"]["stop_grace_period"].removesuffix("s")) >= needed
    assert PODS["Deployment/fencepost-worker"]["spec"]["terminationGracePeriodSeconds"] >= needed


def test_secrets_are_valid_private_and_never_replaced(tmp_path):
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    folder = tmp_path / "secrets"

    def create():
        subprocess.run([tmp_path / "scripts/secrets.sh"], check=True)
        return {path.name: path.read_text().strip() for path in folder.iterdir()}

    first = create()
    assert len(set(first.values())) == len(first)
    assert folder.stat().st_mode & 0o077 == 0
    names = ("database-url", "keys", "endpoint-keys", "secret-key")
    Settings.load({f"FENCEPOST_{name.upper().replace('-', '_')}": first[name] for name in names})
    (folder / "database-url").unlink()
    assert create() == first
