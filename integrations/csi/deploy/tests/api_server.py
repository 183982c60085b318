"""A real Kubernetes API server on loopback, without nodes or controllers."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from sheepdog.testing.processes.cluster import reserve_port, wait_until
from sheepdog.testing.processes.services import missing_service, start_etcd

PROGRAMS = ("kube-apiserver", "kubectl", "helm")
START_S = 300


class ApiServer:
    """The server runs until the stack closes."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        if not all(map(shutil.which, PROGRAMS)):
            missing_service(f"this needs {', '.join(PROGRAMS)}; run ./check --tox run -e kubernetes")
        etcd, token = start_etcd(directory, stack), secrets.token_hex()
        self.port = stack.enter_context(reserve_port()).getsockname()[1]
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        (directory / "accounts.key").write_bytes(key)
        (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": f"{directory}/apiserver.crt"}
        config = {
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}], "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }  # fmt: skip
        (directory / "config").write_text(json.dumps(config))
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": f"{directory}/config"}
        options = f"""
            --etcd-servers=http://127.0.0.1:{etcd.port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --secure-port={self.port} --endpoint-reconciler-type=none --service-cluster-ip-range=192.0.2.0/24
            --cert-dir=. --token-auth-file=tokens.csv --authorization-mode=RBAC --allow-privileged
            --service-account-issuer=https://127.0.0.1 --service-account-key-file=accounts.key
            --service-account-signing-key-file=accounts.key --disable-admission-plugins=ServiceAccount
        """
        log = stack.enter_context((directory / "log").open("w"))
        command = ["kube-apiserver", *options.split()]
        process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=self._environment, stderr=log))
        stack.callback(process.kill)

        def ready() -> bool:
            assert process.poll() is None, (directory / "log").read_text()[-3000:]
            return self.attempt("kubectl", "get", "--raw=/readyz").returncode == 0

        wait_until(ready, "the API server", timeout_s=START_S)

    def attempt(self, *command: object, text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs kubectl or helm as an administrator, with the text as its input."""
        words = list(map(str, command))
        return subprocess.run(words, input=text, env=self._environment, capture_output=True, text=True, timeout=START_S)

    def run(self, *command: object, text: str = "") -> str:
        """Returns the output of a command that must succeed."""
        done = self.attempt(*command, text=text)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
