"""A test for each cell of the table in docs/stacks.md."""

import re
from functools import partial

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.learner.group import Group
from dd_lightning.learner.process.stopping import SignalStop
from dd_lightning.learner.values import GroupValues
from dd_lightning.transport.extra import digest_of
from tests.pages import DOCS
from tests.stacks import control, titan
from tests.stacks import trainings as t

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(600)]
CPU, GPU, BOTH = ("cpu",), ("cuda",), ("cpu", "cuda")
SAID = {CPU: "CPUs", GPU: "emulated GPUs", BOTH: "CPUs, tested on emulated GPUs"}
TITAN_TP = partial(titan.train, tensor_parallel_degree=2)
# by the beginning of a row: the training, its ranks, its devices, and further packages
TESTED = {
    "torchtitan with FSDP2": (titan.train, 2, GPU, "torchtitan"),
    "torchtitan with tensor": (TITAN_TP, 2, GPU, "torchtitan"),
    "Hugging Face's Trainer with FSDP2": (t.hugging_face_fsdp2, 2, GPU),
    "Hugging Face's Trainer with QLoRA": (t.qlora, 1, CPU, "bitsandbytes"),
    "tensor parallelism with DTensors": (t.tensor_parallel, 4, BOTH),
    "HSDP": (t.hsdp, 4, BOTH),
    "CPU offload": (t.offloaded, 4, GPU),
    "`torch.compile`": (t.compiled_step, 1, CPU),
    "torchao's float8": (t.float8, 2, CPU, "torchao"),
    "torchao's 8-bit": (t.torchao_8bit, 2, CPU, "torchao"),
    "torchao's NF4": (t.nf4, 2, CPU, "torchao"),
}
# the beginning of a row, a part of the error, and the rest as above
REFUSED = [
    ("DeepSpeed", "DeepSpeed cannot", partial(t.deepspeed, stage=2), 1, "cpu", "deepspeed"),
    ("DeepSpeed", "DeepSpeed cannot", partial(t.deepspeed, stage=3), 1, "cpu", "deepspeed"),
    ("optimizers that", "outside the model", t.offloading_optimizer, 1, "cuda", "torchao"),
    ("slices", "begins with its own values", t.plain_slices, 2, "cpu"),
    ("slices", "begins with its own values", t.plain_slices_in_fsdp2, 4, "cpu"),
    ("pipeline", "as pipeline stages", t.stages, 2, "cpu"),
    ("`optimizer.step` in a CUDA", "being captured", t.captured_step, 1, "cuda"),
]


def machine(request, device):
    return request.getfixturevalue("cpus" if device == "cpu" else "gpus")


def test_the_table_says_what_is_tested():
    rows = re.findall(r"^\| (.+?) \| (.+?) \|", (DOCS / "stacks.md").read_text(), re.MULTILINE)[1:]
    expected = {name: f"tested on {SAID[case[2]]}" for name, case in TESTED.items()}
    expected |= {case[0]: "refused" for case in REFUSED}
    for (row, status), name in zip(rows, expected, strict=True):
        assert row.startswith(name) and status == expected[name]


@pytest.mark.slow
@pytest.mark.parametrize(("row", "device"), [(r, d) for r in TESTED for d in TESTED[r][2]])
def test_the_weights_are_those_of_the_control(request, row, device):
    train, ranks, _, *packages = TESTED[row]
    control.need(*packages)
    tape = machine(request, device).run_ranks(ranks, control.compare, train, ranks, device)[0]
    if train is TITAN_TP:  # its ranks share their batch
        merged = [fields["tokens_merged"] for event, fields in tape if event == "merge"]
        assert merged[-1] == control.STEPS * titan.TOKENS


def is_refused(train, ranks, device, error):
    control.begin_rank(ranks, device)
    with control.syncer() as running, pytest.raises(SettingError, match=error):
        train(device, True)
    assert not running.events("merge")


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED, ids=lambda case: case[0])
def test_a_refusal_comes_before_the_first_merge(request, case):
    _, error, train, ranks, device, *packages = case
    control.need(*packages)
    machine(request, device).run_ranks(ranks, is_refused, train, ranks, device, error)


def digests_of_nf4():
    control.begin_rank(2, "cpu")
    group = Group(None, SignalStop())
    values = GroupValues(t.sharded(t.nf4_model("cpu"), "cpu"), group)
    if not group.leads:
        return group.follow(values.follow)
    with group.section(lambda: (0, 0)):
        return [
            int(digest_of(one)) for one in (values.whole_named("base"), t.nf4_model("cpu").base)
        ]


@pytest.mark.slow
def test_sites_of_different_sizes_agree_on_a_quantized_base(cpus):
    control.need("torchao")
    in_shards, whole = cpus.run_ranks(2, digests_of_nf4)[0]
    assert in_shards == whole
