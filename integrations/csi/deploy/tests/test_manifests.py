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
NO_CLASSES = "VolumeAttributesClass=false"
# Stands in for the definition that KubeVirt's importer installs.
PROFILES = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: storageprofiles.cdi.kubevirt.io}
spec:
  group: cdi.kubevirt.io
  scope: Cluster
  names: {kind: StorageProfile, plural: storageprofiles}
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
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


def may(server, namespace, verb, resource, where):
    account = f"--as=system:serviceaccount:{namespace}:sheepdog-csi-controller"
    return server.attempt("kubectl", "auth", "can-i", verb, resource, account, "--namespace", where).returncode == 0


def reads_secrets(server, namespace, where):
    return may(server, namespace, "get", "secrets", where)


def containers(server, *options):
    """The rendered containers of the controller and of the node, by name."""
    rendered = yaml.safe_load_all(server.run("helm", "template", CHART, *options))
    pods = {one["kind"]: one["spec"]["template"]["spec"] for one in rendered if "template" in one.get("spec", ())}
    return [{one["name"]: one for one in pods[kind]["containers"]} for kind in ("Deployment", "DaemonSet")]


def gates(container):
    prefix = "--feature-gates="
    return {gate for word in container["args"] if word.startswith(prefix) for gate in word[len(prefix) :].split(",")}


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

    assert get(server, f"csidriver/{DRIVER_NAME}")["spec"]["seLinuxMount"]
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
    ("version", "provisioner", "resizer"),
    [
        ("1.30.0", {NO_CLASSES}, {NO_CLASSES, "RecoverVolumeExpansionFailure=false"}),
        ("v1.33.4-eks-1", {NO_CLASSES}, {NO_CLASSES}),
        ("v1.34.0+k3s1", set(), set()),
    ],
)
def test_features_follow_the_version(server, version, provisioner, resizer):
    """The sidecars use no API that the cluster lacks."""
    controller, _ = containers(server, f"--kube-version={version}")

    assert [gates(controller[name]) for name in ("provisioner", "resizer", "snapshotter")] == [
        provisioner,
        resizer,
        set(),
    ]


def test_group_snapshots_follow_their_definitions(server):
    """The pinned snapshotter has the feature off by default."""
    controller, _ = containers(server, "--kube-version=1.34.0", "--api-versions=groupsnapshot.storage.k8s.io/v1")

    assert gates(controller["snapshotter"]) == {"CSIVolumeGroupSnapshot=true"}


def test_probes(server):
    """Each driver is probed where its sidecar listens, which on the host's network is the loopback address."""
    controller, node = containers(server, "--kube-version=1.34.0", "--set=node.probePort=12345")

    for pod, address in ((controller, ":9808"), (node, "127.0.0.1:12345")):
        asked = pod["driver"]["livenessProbe"]["httpGet"]
        assert (f"{asked.get('host', '')}:{asked['port']}", pod["driver"]["startupProbe"]["httpGet"]) == (
            address,
            asked,
        )
        assert f"--http-endpoint={address}" in pod["livenessprobe"]["args"]
    for pod in containers(server, "--kube-version=1.34.0", "--set=livenessProbes=false"):
        assert "livenessprobe" not in pod and "livenessProbe" not in pod["driver"]


def test_sidecars_wait_for_a_busy_driver(server):
    """No sidecar keeps its default timeout, which is as short as a second."""
    for pod in containers(server, "--kube-version=1.34.0"):
        for name in pod.keys() - {"driver"}:
            assert any(word.startswith(("--timeout=", "--probe-timeout=")) for word in pod[name]["args"]), name


def test_capacity_and_storage_profile(server):
    """An upgrade turns both on, and takes over the empty profile that KubeVirt's importer has made for the class."""
    release = ("sheepdog", CHART, "--namespace=virtual")
    server.run("kubectl", "create", "--filename=-", text=PROFILES)
    server.run(
        "kubectl", "wait", "--for=condition=Established", "--timeout=240s", "crd/storageprofiles.cdi.kubevirt.io"
    )
    server.run("helm", "install", *release, "--create-namespace")
    empty = {"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "StorageProfile", "metadata": {"name": "sheepdog"}}
    server.run("kubectl", "create", "--filename=-", text=json.dumps(empty))

    server.run(
        "helm", "upgrade", *release, "--take-ownership", "--set=storageCapacity=true,storageClass.storageProfile=true"
    )

    first = get(server, "storageprofile/sheepdog")["spec"]["claimPropertySets"][0]
    assert first == {"accessModes": ["ReadWriteMany"], "volumeMode": "Block"}
    assert get(server, f"csidriver/{DRIVER_NAME}")["spec"]["storageCapacity"]
    for workload in ("deployment/sheepdog-csi-controller", "daemonset/sheepdog-csi-node"):
        assert try_pod(server, "virtual", workload).topology
    for verb, resource in (("create", "csistoragecapacities"), ("get", "replicasets"), ("get", "pods")):
        assert may(server, "virtual", verb, resource, "virtual")
    server.run("helm", "uninstall", "sheepdog", "--namespace=virtual")


@pytest.mark.parametrize(
    ("setting", "complaint"),
    [
        ("controler.replicas=1", "controler"),
        ("sheep.socket=sock", "socket"),
        ("controller.certificateSecret=admin", "needs controller.addresses"),
        ("sidecars.livenessprobe=null", "--reset-then-reuse-values"),
        ("node.probePort=null", "--reset-then-reuse-values"),
    ],
)
def test_bad_values(server, setting, complaint):
    """Helm refuses a misspelt or incomplete setting, and names it."""
    done = server.attempt("helm", "template", CHART, "--kube-version=1.34.0", "--set", setting)

    assert done.returncode != 0 and complaint in done.stderr
