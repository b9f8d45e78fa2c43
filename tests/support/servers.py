"""Real servers for slow tests: found on PATH, or fetched from conda-forge or with apt."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from dd_lightning.transport.addresses import free_pair
from tests.support.apt_packages import unpack_packages

START_S = 90.0
PACKAGES = {
    "minio": "minio-server",
    "prometheus": "prometheus",
    "kube-apiserver": "kubernetes-server etcd",
}
APT_PACKAGES = {"tinyproxy": "tinyproxy-bin", "microsocks": "microsocks"}
S3_KEYS = {"AWS_ACCESS_KEY_ID": "dummy-key", "AWS_SECRET_ACCESS_KEY": "dummy-secret"}
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def program(name: str) -> str:
    """Its path. Skips the test where it can be neither found nor installed."""
    if found := shutil.which(name):
        return found
    prefix = Path(tempfile.gettempdir()) / f"dd-lightning-{os.getuid()}-{name}"
    if name in APT_PACKAGES:
        if not (prefix / "usr/bin" / name).exists():
            unpack_packages([APT_PACKAGES[name]], prefix)
        return str(prefix / "usr/bin" / name)
    if name not in PACKAGES or not shutil.which("micromamba"):
        pytest.skip(f"needs {name} on PATH")
    if not (prefix / "bin" / name).exists():
        command = ["micromamba", "create", "-qy", "-p", str(prefix), "-c", "conda-forge"]
        subprocess.run([*command, *PACKAGES[name].split()], check=True, timeout=600)
    return str(prefix / "bin" / name)


def get(url: str) -> bytes:
    with DIRECT.open(url, timeout=START_S) as answer:
        return answer.read()


@contextlib.contextmanager
def serving(command: list[str], ready_url: str, log: Path, **env: str) -> Iterator[None]:
    with open(log, "ab") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | env)
    try:
        deadline = time.monotonic() + START_S
        while True:
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            try:
                get(ready_url)
                break
            except urllib.error.HTTPError as answer:
                answer.close()  # it holds the connection of a server that is not ready yet
            except OSError:
                pass
            time.sleep(0.1)
        yield
    finally:
        process.kill()
        process.wait(START_S)


@contextlib.contextmanager
def s3_server(folder: Path) -> Iterator[dict[str, str]]:
    """MinIO on loopback with the bucket `runs`; the environment in which s3fs reaches only it."""
    import s3fs

    address = f"127.0.0.1:{free_pair('127.0.0.1')}"
    endpoint = f"http://{address}"
    command = [program("minio"), "server", str(folder / "s3"), "--address", address]
    command += ["--certs-dir", str(folder / "certs")]
    user, password = S3_KEYS.values()
    env = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password}
    env |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
    with serving(command, f"{endpoint}/minio/health/cluster", folder / "minio.log", **env):
        client = S3_KEYS | {"AWS_ENDPOINT_URL": endpoint, "AWS_EC2_METADATA_DISABLED": "true"}
        with pytest.MonkeyPatch.context() as patch:
            for name, value in (client | {"NO_PROXY": "127.0.0.1"}).items():
                patch.setenv(name, value)
            s3fs.S3FileSystem(endpoint_url=endpoint, skip_instance_cache=True).mkdir("runs")
            yield client
        s3fs.S3FileSystem.clear_instance_cache()
