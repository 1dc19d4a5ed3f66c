"""The image runs as the Compose file, the Kubernetes manifests and the guide describe."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import kubernetes_validate
import pytest
import requests
import yaml

from support import ROOT
from support.containers import Container, Image, build, run_step
from support.dashboard import form_token
from support.installation import PASSWORD
from support.network import Host
from support.receiver import Answer, Receiver
from support.waiting import eventually

MANUAL = (ROOT / "docs/guides/containers.md").read_text(encoding="utf-8")
FOR_THE_RECEIVER = ["FENCEPOST_ALLOW_HTTP=1", "FENCEPOST_ALLOW_NETWORKS=127.0.0.0/8"]
POD = {"status.podIP": "127.0.0.7", "metadata.namespace": "webhooks"}

# What the documentation of the postgres image promises of its entrypoint.
POSTGRES = """
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb -U "$POSTGRES_USER" --pwfile="$POSTGRES_PASSWORD_FILE" --auth-host=scram-sha-256 -N
    pg_ctl -o "-c listen_addresses=" start
    createdb -U "$POSTGRES_USER" "$POSTGRES_DB"
    for file in /docker-entrypoint-initdb.d/*.sql; do
        psql -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -d "$POSTGRES_DB" -f "$file"
    done
    pg_ctl stop
fi
exec postgres
"""


@dataclass(frozen=True)
class Service:
    """A Compose service or a Kubernetes workload."""

    image: Image
    arguments: Sequence[str]
    is_ready: Callable[[], bool] | None = None
    stays_alive: Sequence[Callable[[], bool]] = ()
    """The probes whose failure restarts it."""


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """The images that the Compose file names."""
    assert os.geteuid() == 0, "a Debian root needs root: run `make test-deploy`"
    folder = tmp_path_factory.mktemp("images")
    stages = build(ROOT, folder)
    # PostgreSQL goes into the build stage, which is not needed after the build.
    database = stages["build"]
    database.at("/etc/postgresql-common").mkdir()
    database.at("/etc/postgresql-common/createcluster.conf").write_text("create_main_cluster = off")
    install = "apt-get update && apt-get install -y --no-install-recommends postgresql-17"
    run_step(database, install, {"DEBIAN_FRONTEND": "noninteractive"})
    env = {
        "PATH": f"/usr/lib/postgresql/17/bin:{database.env['PATH']}",
        "PGDATA": "/var/lib/postgresql/data/17",
        "LANG": "C.UTF-8",
    }
    user = ":".join(database.output("id", flag, "postgres").strip() for flag in ("-u", "-g"))
    for image in (stages[""], database):
        image.at("/etc/hosts").write_text("127.0.0.1 localhost postgres\n")
    yield {
        "fencepost": stages[""],
        "postgres:17": replace(database, env=env, user=user, entrypoint=["sh", "-ec", POSTGRES]),
    }
    shutil.rmtree(folder)


@pytest.fixture
def clone(tmp_path):
    """The deployment files, with secrets and the manual's overlay."""
    for name in ("deploy", "scripts"):
        shutil.copytree(ROOT / name, tmp_path / name)
    subprocess.run([tmp_path / "scripts/secrets.sh"], check=True)
    with (tmp_path / "deploy/compose/settings.env").open("a") as settings:
        name = re.search(r"echo (\S+) >> settings.env", MANUAL)[1]
        print(name, *FOR_THE_RECEIVER, sep="\n", file=settings)
    overlay = yaml.safe_load(re.search(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[1])
    overlay["configMapGenerator"][0]["literals"] += FOR_THE_RECEIVER
    (tmp_path / "production").mkdir()
    (tmp_path / "production/kustomization.yaml").write_text(yaml.safe_dump(overlay))
    return tmp_path


def compose(clone, images):
    """Return the services of ``docker compose config``, which also validates the file."""
    command = ["docker-compose", "config", "--format=json"]
    project = json.loads(subprocess.check_output(command, cwd=clone / "deploy/compose"))
    services = {}
    for name, service in project["services"].items():
        mounts = {
            secret["target"]: Path(project["secrets"][secret["source"]]["file"])
            for secret in service["secrets"]
        }
        for volume in service.get("volumes", ()):
            source = mounts[volume["target"]] = clone / volume["source"]
            if volume["type"] == "volume":
                source.mkdir(exist_ok=True)
                source.chmod(0o1777)
        image = images[service["image"]]
        image = replace(
            image,
            env=image.env | service["environment"],
            mounts=mounts,
            tmpfs=service.get("tmpfs", ()),
            is_read_only=service.get("read_only", False),
        )
        check = service.get("healthcheck")
        is_ready = check and partial(succeeds, image, check["test"][1:])
        services[name] = Service(image, service["command"] or (), is_ready)
    return services


def succeeds(image, command):
    return image.run(*command).returncode == 0


def manifests(clone):
    return list(
        yaml.safe_load_all(subprocess.check_output(["kustomize", "build", clone / "production"]))
    )


def kubernetes(clone, images):
    """Return the workloads of ``kustomize build``, and Compose's database."""
    objects = manifests(clone)
    maps = {each["metadata"]["name"]: each["data"] for each in objects if "data" in each}
    services = {"postgres": compose(clone, images)["postgres"]}
    for pod in (
        each["spec"]["template"]["spec"] for each in objects if "template" in each.get("spec", ())
    ):
        (container,) = pod["containers"]
        env = dict(maps[container["envFrom"][0]["configMapRef"]["name"]])
        for each in container["env"]:
            value = each.get("value") or POD[each["valueFrom"]["fieldRef"]["fieldPath"]]
            env[each["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], value)  # noqa: B023
        paths = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        security = pod["securityContext"]
        image = replace(
            images["fencepost"],
            env=images["fencepost"].env | env,
            user=f"{security['runAsUser']}:{security['runAsGroup']}",
            mounts={
                paths[volume["name"]]: mount_secret(clone, volume["secret"], pod)
                for volume in pod["volumes"]
                if "secret" in volume
            },
            tmpfs=[paths[volume["name"]] for volume in pod["volumes"] if "emptyDir" in volume],
            is_read_only=container["securityContext"]["readOnlyRootFilesystem"],
        )
        probe = partial(http_get, container)
        stays_alive = [partial(probe, "startupProbe"), partial(probe, "livenessProbe")]
        services[container["name"]] = Service(
            image, container["args"], partial(probe, "readinessProbe"), stays_alive
        )
    return services


def mount_secret(clone, secret, pod):
    """Return a folder with the files, modes and group that the kubelet would mount."""
    folder = clone / pod["containers"][0]["name"]
    folder.mkdir()
    for item in secret["items"]:
        path = Path(shutil.copy(clone / "secrets" / item["key"], folder / item["path"]))
        path.chmod(secret["defaultMode"])
        os.chown(path, 0, pod["securityContext"]["fsGroup"])
    return folder


def http_get(container, probe):
    """Probe as the kubelet does: at the pod's address, which is also the Host header."""
    request = container[probe]["httpGet"]
    (port,) = (
        each["containerPort"] for each in container["ports"] if each["name"] == request["port"]
    )
    try:
        with browser() as session:
            return session.get(
                f"http://{POD['status.podIP']}:{port}{request['path']}", timeout=60
            ).ok
    except requests.ConnectionError:
        return False


def browser():
    session = requests.Session()
    session.trust_env = False
    return session


def log_in(name):
    with browser() as session:
        url = "http://localhost:8080/login"
        form = {"name": name, "password": PASSWORD, "csrf_token": form_token(session.get(url).text)}
        page = session.post(url, data=form)
    assert page.ok
    assert "/login" not in page.url


def test_the_image_has_ca_certificates_but_no_root_user_or_build_tools(images):
    image = images["fencepost"]
    assert image.output("id", "-un") == "fencepost\n"
    assert not succeeds(image, ["touch", "/opt/fencepost/bin/fencepost"])
    assert not succeeds(image, ["python3", "-m", "pip", "--version"])
    assert not succeeds(image, ["/opt/python3.14/bin/python", "-m", "pip", "--version"])
    count = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    assert int(image.output("python3", "-c", count)) > 100


def test_the_images_python_finds_the_systems_certificate_authorities(images):
    ask = "import ssl; print(*ssl.get_default_verify_paths()[:2])"
    paths = images["fencepost"].output("python3", "-c", ask).split()
    found = images["fencepost"].output("realpath", *paths).split()
    assert found == ["/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/certs"]


def test_the_image_has_only_pinned_versions(images):
    def normal(text):
        return re.sub(r"[-_.]", "-", text.lower())

    pins = set(map(normal, (ROOT / "constraints.txt").read_text().replace("==", "-").split()))
    found = images["fencepost"].at("/opt/fencepost").glob("lib/*/site-packages/*.dist-info")
    (unpinned,) = {normal(path.stem) for path in found} - pins
    assert unpinned.startswith("fencepost-")


def test_the_manuals_overlay_is_valid_and_sets_every_image(clone):
    objects = manifests(clone)
    for each in objects:
        kubernetes_validate.validate(each, "1.27", strict=True)
    assert json.dumps(objects).count('"image": "registry.example.com/fencepost:1"') == 3


@pytest.mark.parametrize("platform", [compose, kubernetes])
def test_an_installation_delivers_survives_an_outage_and_drains(platform, clone, images):
    services = platform(clone, images)
    programs = [services["dashboard"], services["worker"]]
    with Host() as host, host.inside(), Receiver() as receiver, ExitStack() as stack:

        def start(name):
            service = services[name]
            container = Container(service.image, service.arguments, clone / f"{name}.log")
            stack.enter_context(container)
            if name != "migrate":
                eventually(lambda: not container.is_running or service.is_ready(), within=180)
                assert container.is_running
            return container

        def type_in(line):
            words = shlex.split(line.replace("https://example.com", receiver.url))
            return services["dashboard"].image.output(*words)

        postgres = start("postgres")
        assert start("migrate").wait(180) == 0
        dashboard, worker = start("dashboard"), start("worker")

        add_user, subscribe, publish, show = re.findall(r"compose exec dashboard (.*)", MANUAL)
        assert f"deployment/fencepost-dashboard -- {add_user}\n" in MANUAL
        services["dashboard"].image.answer(add_user.split(), PASSWORD, PASSWORD)
        log_in("dana")
        type_in(subscribe)
        type_in(publish)
        assert json.loads(receiver.wait_for(1)[0].body) == {"invoice": 1}

        postgres.send(signal.SIGINT)
        assert postgres.wait() == 0
        eventually(lambda: not any(each.is_ready() for each in programs))
        assert all(probe() for each in programs for probe in each.stays_alive)
        start("postgres")
        eventually(lambda: all(each.is_ready() for each in programs))

        receiver.script = lambda _: Answer(hold=True)
        type_in(publish)
        receiver.wait_for(2)
        worker.send(signal.SIGTERM)
        eventually(lambda: "worker.draining" in worker.log.read_text())
        receiver.release()
        assert worker.wait() == 0
        assert type_in(f"{show} --json").count('"DELIVERED"') == 2
        dashboard.send(signal.SIGTERM)
        assert dashboard.wait() == 0
