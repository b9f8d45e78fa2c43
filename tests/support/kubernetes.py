"""A real API server and Job controller on loopback. There is no kubelet: tests end the pods."""

from __future__ import annotations

import contextlib
import http.client
import json
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dd_lightning.transport.addresses import free_pair
from tests.support.servers import START_S, program
from tests.syncer_process import until

HOST = "127.0.0.1"


class Api:
    """Calls the server, which refuses unknown fields. Raises OSError unless it agrees."""

    def __init__(self, certificate: Path) -> None:
        self.port, self.token = free_pair(HOST), secrets.token_hex()
        self._tls = ssl.create_default_context(cafile=certificate)

    def __call__(self, method: str, path: str, body: object = None) -> Any:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}
        line = http.client.HTTPSConnection(HOST, self.port, timeout=START_S, context=self._tls)
        with contextlib.closing(line):
            strict = "?fieldValidation=Strict" if body else ""
            line.request(method, path + strict, json.dumps(body) if body else None, headers)
            answer = line.getresponse()
            text = answer.read().decode()
        if answer.status >= 300:
            raise OSError(text)
        return json.loads(text)

    def has(self, path: str) -> bool:
        with contextlib.suppress(OSError):
            return bool(self("GET", path))
        return False


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[Api]:
    """Needs etcd and kube-controller-manager beside kube-apiserver."""
    programs = Path(program("kube-apiserver")).parent
    make = "req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=test -addext"
    command = [program("openssl"), *make.split(), f"subjectAltName=IP:{HOST}"]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    api, port = Api(folder / "crt"), free_pair(HOST)
    etcd, peer = f"http://{HOST}:{port}", f"http://{HOST}:{port + 1}"
    (folder / "tokens").write_text(f"{api.token},test,1,system:masters\n")
    cluster = {"server": f"https://{HOST}:{api.port}", "certificate-authority": "crt"}
    config = {
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": {"token": api.token}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    (folder / "config").write_text(json.dumps(config))
    with contextlib.ExitStack() as close:

        def start(name: str, flags: str) -> None:
            log = close.enter_context(open(folder / f"{name}.log", "w"))
            process = subprocess.Popen([programs / name, *flags.split()], cwd=folder, stderr=log)
            close.enter_context(process)
            close.callback(process.kill)

        start(
            "etcd",
            f"""--listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls {peer}
            --initial-advertise-peer-urls {peer} --initial-cluster default={peer}""",
        )
        start(
            "kube-apiserver",
            f"""--etcd-servers {etcd} --bind-address {HOST} --advertise-address {HOST}
            --secure-port {api.port} --tls-cert-file crt --tls-private-key-file key
            --token-auth-file tokens --service-account-issuer test --service-account-key-file key
            --service-account-signing-key-file key --endpoint-reconciler-type none
            --disable-admission-plugins ServiceAccount""",
        )
        until(lambda: api.has("/api/v1/namespaces/default"))
        start(
            "kube-controller-manager",
            "--kubeconfig config --controllers job --secure-port 0 --leader-elect=false",
        )
        yield api
