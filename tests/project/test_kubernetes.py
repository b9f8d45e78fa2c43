"""The files for Kubernetes under a real control plane, and their pods' commands on loopback."""

from __future__ import annotations

import json
import shutil

import pytest
import yaml

from dd_lightning.cli import main
from dd_lightning.transport.addresses import free_pair
from tests.pages import DOCS, EXAMPLES, ROOT
from tests.sites import WAIT_S, commands, status_of
from tests.support.kubernetes import control_plane
from tests.syncer_process import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(2 * WAIT_S),
]
JOBS, PODS = "/apis/batch/v1/namespaces/default/jobs", "/api/v1/namespaces/default/pods"
JOBSET = yaml.safe_load((DOCS / "deploy" / "kubernetes.yaml").read_text())
SINGLE = yaml.safe_load((DOCS / "deploy" / "kubernetes-learner.yaml").read_text())
SPECS = {job["name"]: job["template"]["spec"] for job in JOBSET["spec"]["replicatedJobs"]}
SPECS["single"] = SINGLE["spec"]


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api


def structural(schema):
    """A part of the stored schema, as a CustomResourceDefinition has it."""
    marks = {"x-kubernetes-int-or-string": True} if "anyOf" in schema else {}
    return marks | {key: one for key, one in schema.items() if one is not False and key[0] != "$"}


def test_the_api_server_takes_the_jobset(api):
    text = (ROOT / "tests" / "schema" / "jobset.schema.json").read_text()
    schema = {"openAPIV3Schema": json.loads(text, object_hook=structural)}
    group, version = JOBSET["apiVersion"].split("/")
    spec = {"group": group, "scope": "Namespaced", "names": {"plural": "jobsets", "kind": "JobSet"}}
    spec["versions"] = [{"name": version, "served": True, "storage": True, "schema": schema}]
    definition = {"metadata": {"name": f"jobsets.{group}"}, "spec": spec}
    api("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    jobsets = f"/apis/{group}/{version}/namespaces/default/jobsets"
    until(lambda: api.has(jobsets))
    with pytest.raises(OSError, match="unknown field"):
        api("POST", jobsets, JOBSET | {"spec": JOBSET["spec"] | {"networks": {}}})
    assert len(api("POST", jobsets, JOBSET)["spec"]["replicatedJobs"]) == 2


@pytest.mark.parametrize(
    ("role", "codes", "outcome", "failures"),
    [
        ("syncer", [1, 0], "Complete", 1),
        ("syncer", [2, 0], "Complete", 1),  # a failed job would take the learners with it
        ("learner", [0, 0], "Complete", 0),
        ("single", [75, 1, 0], "Complete", 1),
        ("single", [2], "Failed", 1),
    ],
)
def test_the_job_controller_restarts_by_exit_code(api, role, codes, outcome, failures):
    name = f"{role}-{codes[0]}"
    api("POST", JOBS, SINGLE | {"metadata": {"name": name}, "spec": SPECS[role]})

    def pending():
        query = f"labelSelector=job-name={name}&fieldSelector=status.phase=Pending"
        return api("GET", f"{PODS}?{query}")["items"]

    def status():
        return api("GET", f"{JOBS}/{name}")["status"]

    for code in codes:
        until(pending)
        pod = pending()[0]
        assert pod["status"]["qosClass"] == "Burstable"
        long_ago = "2020-01-01T00:00:00Z"  # so that the back-off is over
        state = {"terminated": {"exitCode": code, "finishedAt": long_ago}}
        container = {"name": pod["spec"]["containers"][0]["name"], "state": state}
        ended = {"phase": "Failed" if code else "Succeeded", "containerStatuses": [container]}
        api("PATCH", f"{PODS}/{pod['metadata']['name']}/status", {"status": ended})
    until(lambda: outcome in [one["type"] for one in status().get("conditions", ())])
    assert status().get("failed", 0) == failures and not pending()


def test_the_pods_commands_train_outlive_a_lost_volume_and_stop(tmp_path):
    run, address = tmp_path / "run", f"127.0.0.1:{free_pair('127.0.0.1')}"
    script = (EXAMPLES / "train.py").read_text().replace("1000", "100000")
    (tmp_path / "train.py").write_text(script)

    def pod(role, site=""):
        (container,) = SPECS[role]["template"]["spec"]["containers"]
        (text,) = container["args"]
        for there, here in {
            "/tmp/my.site": f"{site}.site",
            "/run/dd": "run",
            "/secret/site": f"backup/sites/{site}.site",
            "/checkpoints": "checkpoints",
            ",site-2,site-3": "",
            "s3://my-bucket/run": f"{tmp_path}/mirror launcher.step_floor_s=0.1",
            "0.0.0.0:9400": "127.0.0.1:0",
            "0.0.0.0:29400": address,
            "dd-syncer-0-0.dd:29400": address,
            "torchrun --nnodes 2 --nproc-per-node 8": "python -m torch.distributed.run",
            "dd-learner-$INDEX-0.dd": "127.0.0.1",
            "29500": str(free_pair("127.0.0.1")),
        }.items():
            text = text.replace(there, here)
        assert not any(outside in text for outside in ("s3:", "0.0.0.0", ".dd"))
        of_pod = {"INDEX": "0", "DD_CORES": container["resources"]["requests"]["cpu"]}
        env = {one["name"]: one.get("value") or of_pod[one["name"]] for one in container["env"]}
        return start(tmp_path, *container["command"], text, JOB_COMPLETION_INDEX="0", **env)

    def both_train(epoch):
        status = status_of(run)
        states = [one["state"] for one in status["learners"].values() if one["tokens_merged"]]
        return states == ["training"] * 2 and status["epoch"] == epoch

    with commands() as start:
        home = pod("syncer")
        home.until((run / "sites" / "site-1.site").exists)
        shutil.copytree(run, tmp_path / "backup", ignore=shutil.ignore_patterns("*.partial"))
        learners = [pod("learner", "site-0"), pod("single", "site-1")]
        learners[0].until(lambda: both_train(1))
        home.process.terminate()
        home.ends_with(75)
        home = pod("syncer")  # after this eviction the mirror has a start that the copy lacks
        home.until(lambda: both_train(2))
        home.process.terminate()
        assert "taking over" not in home.ends_with(75)
        last = status_of(run)["checkpoint"]["file"]
        shutil.rmtree(run)
        shutil.copytree(tmp_path / "backup", run)
        (run / "keys" / "syncer.key").chmod(0o660)  # as fsGroup does
        home = pod("syncer")
        home.until(lambda: both_train(3))
        assert last in (run / "tape.jsonl").read_text()
        assert main(["stop", str(run)]) == 0
        for one in (*learners, home):
            one.ends_with(0)
