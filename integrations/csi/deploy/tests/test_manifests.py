"""The chart and the plain manifests, against a real API server: ``./check --tox run -e kubernetes``."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from sheepdog import __version__
from sheepdog_csi.main import make_parser
from sheepdog_csi.parameters import parameters_of
from sheepdog_csi.server import DRIVER_NAME

from .api_server import ApiServer

pytestmark = [pytest.mark.service, pytest.mark.timeout(900)]

DEPLOY = Path(__file__).parents[1]
CHART = DEPLOY / "chart"
STRICT = ("--validate=strict", "--warnings-as-errors")
OTHER_VALUES = """
image: images.example/sheepdog:2
imagePullSecrets: [{name: pull}]
sheep: {socket: /srv/my sheep/sock, nbd: ["unix:/srv/my sheep/nbd.sock"]}
controller: {addresses: [192.0.2.1, "[2001:db8::1]:7000"], certificateSecret: admin, secretsInAllNamespaces: true}
node: {kubeletDirectory: /var/lib/k0s/kubelet, nodeSelector: {sheep: "yes"}}
storageClass: {name: fast, default: true, parameters: {redundancy: "4:2", iops: 1000000, writeBack: false}}
snapshots: {enabled: false}
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with ExitStack() as stack:
        yield ApiServer(tmp_path_factory.mktemp("kubernetes"), stack)


def get(server, *words):
    return json.loads(server.run("kubectl", "get", "--output=json", *words))


def try_pod(server, namespace, workload):
    """Submits the pod of a workload to validation and admission, and parses its driver's command line."""
    spec = get(server, "--namespace", namespace, workload)["spec"]["template"]["spec"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "trial", "namespace": namespace}, "spec": spec}
    server.run("kubectl", "create", "--dry-run=server", *STRICT, "--filename=-", text=json.dumps(pod))
    program, *words = spec["containers"][0]["args"]
    assert program == "sheepdog-csi"
    return make_parser().parse_args(words)


def reads_secrets(server, namespace, where):
    account = f"--as=system:serviceaccount:{namespace}:sheepdog-csi-controller"
    return server.attempt("kubectl", "auth", "can-i", "get", "secrets", account, "--namespace", where).returncode == 0


def test_manifests_are_the_charts_defaults(server):
    """kubernetes.yaml is the output of ``helm template sheepdog chart --namespace kube-system``, for this version."""
    rendered = server.run("helm", "template", "sheepdog", CHART, "--namespace=kube-system", "--kube-version=1.34.0")

    assert list(yaml.safe_load_all(rendered)) == list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
    assert f'image: "sheepdog:{__version__}-1"' in rendered


def test_plain_manifests(server):
    """The server accepts the manifests, their pods and the example without a warning."""
    files = [f"--filename={DEPLOY / name}" for name in ("kubernetes.yaml", "example.yaml")]
    server.run("kubectl", "apply", *STRICT, *files)

    assert get(server, "storageclass/sheepdog")["provisioner"] == DRIVER_NAME
    assert get(server, f"csidriver/{DRIVER_NAME}")["spec"]["attachRequired"]
    assert try_pod(server, "kube-system", "deployment/sheepdog-csi-controller").role == "controller"
    assert try_pod(server, "kube-system", "daemonset/sheepdog-csi-node").role == "node"
    assert [reads_secrets(server, "kube-system", where) for where in ("kube-system", "default")] == [True, False]
    server.run("kubectl", "delete", "--wait=false", *files)


def test_chart(server):
    """The chart is installed, upgraded to other values, and removed. A controller with addresses needs no privilege."""
    release = ("sheepdog", CHART, "--namespace=storage")
    server.run("helm", "lint", "--strict", "--kube-version=1.34.0", CHART)
    server.run("helm", "install", *release, "--create-namespace")
    server.run("helm", "upgrade", *release, "--values=-", text=OTHER_VALUES)

    node = try_pod(server, "storage", "daemonset/sheepdog-csi-node")
    assert (node.sheep, node.nbd) == (["unix:/srv/my sheep/sock"], ["unix:/srv/my sheep/nbd.sock"])
    server.run("kubectl", "label", "namespace", "storage", "pod-security.kubernetes.io/enforce=restricted")
    controller = try_pod(server, "storage", "deployment/sheepdog-csi-controller")
    assert (controller.sheep, controller.certificate) == (["192.0.2.1", "[2001:db8::1]:7000"], "/certificate/admin.pem")
    assert reads_secrets(server, "storage", "default")
    wanted = parameters_of(get(server, "storageclass/fast")["parameters"], {})
    assert (wanted.redundancy, wanted.iops, wanted.write_back) == ("4:2", 1_000_000, False)
    server.run("helm", "uninstall", "sheepdog", "--namespace=storage")
    assert get(server, "csidrivers")["items"] == []


@pytest.mark.parametrize(
    ("setting", "complaint"),
    [
        ("controler.replicas=1", "controler"),
        ("sheep.socket=sock", "socket"),
        ("controller.certificateSecret=admin", "needs controller.addresses"),
    ],
)
def test_bad_values(server, setting, complaint):
    """Helm refuses a misspelt or incomplete setting, and names it."""
    done = server.attempt("helm", "template", CHART, "--kube-version=1.34.0", "--set", setting)

    assert done.returncode != 0 and complaint in done.stderr
