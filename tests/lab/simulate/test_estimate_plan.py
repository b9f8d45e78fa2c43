"""The plan for unequal sites: by hand, beside a simulated run, and what it refuses."""

import json
import re
import shlex

import estimate_examples
import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.experiment.settings.site_gpus import read_gpus
from dd_lightning.experiment.settings.site_settings import sites_of, with_sites
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.lab.commands.shared_flags import as_settings
from dd_lightning.lab.simulate.estimate_plan import (
    NANOGPT_SPEED_UP,
    SPEED_UPS,
    TWO_BITS_COST,
    loss_efficiency,
)
from tests.pages import DOCS
from tests.support.stand_in_runs import Vectors, play, settings_of
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
EXAMPLE = DOCS / "examples" / "three_sites.yaml"
TWO = "a: {gpus: H100:8, region: us_east}\nb: {gpus: H100:8, region: eu_west}"
USUAL = "--parameters=1e9 budget.tokens=1e10"


@pytest.fixture
def estimate(tmp_path, capsys):
    """Return the exit code and the output of `estimate` for a file of sites."""

    def run(sites, words=USUAL):
        (tmp_path / "my sites.yaml").write_text(sites)
        code = main(["estimate", "--sites", str(tmp_path / "my sites.yaml"), *words.split()])
        return code, capsys.readouterr()

    return run


@pytest.fixture
def planned(estimate):
    def run(sites, words):
        code, said = estimate(sites, f"--json {words}")
        assert (code, said.err) == (0, "")
        return json.loads(said.out)

    return run


def test_days_and_the_bill_by_hand(planned):
    sites = """
    near: {gpus: H100:8, region: us_east, step_s: 4, price: 20, egress_price: 0.1}
    far: {gpus: H100:8, region: eu_west, step_s: 8, price: 5, egress_price: 0.3}
    """
    words = "--parameters=1e9 --batch-tokens=1e4 --syncer-price=1 budget.tokens=1e11"
    found = planned(sites, f"{words} network.syncer_region=us_east algorithm.apply=rebase")
    run, alone = found["plan"]["together"], found["plan"]["alone"]
    assert alone["sites"] == ["near"] and alone["days"] == pytest.approx(1e11 / 2e4 / 86400)
    assert run["days"] == pytest.approx(alone["days"] / 1.5, rel=0.002)
    assert run["machines"] == pytest.approx(26 * 24 * run["days"])
    each_way = run["days"] * 86400 / 4 * 0.5156 / 24  # GB; `near` is in the syncer's region
    assert run["traffic"] == pytest.approx(each_way * (0.1 + 0.3), rel=0.005)
    assert [one["without"]["sites"] for one in found["plan"]["sites"]] == [["far"], ["near"]]


@pytest.mark.parametrize("job", ["slurm: {nodes: 2, gres: gpu:8}", "ray: {nodes: 2, num_gpus: 8}"])
def test_a_sites_gpus_are_those_that_its_job_books(estimate, job):
    code, said = estimate(f"a: {{gpus: H100:8}}\nb: {{gpus: H100:8, {job}}}")
    assert code == 2 and "site b: gpus is 'H100:8'; allowed: H100:16" in said.err
    assert estimate(f"a: {{gpus: H100:8}}\nb: {{gpus: H100:16, {job}}}")[0] == 0


def test_a_plan_says_how_to_weigh_unequal_batches(estimate):
    unequal, advice = TWO.replace("H100:8", "H100:2", 1), "algorithm.weights=proportional"
    assert "need not accumulate" in estimate(unequal)[1].out
    assert advice in estimate(unequal, f"{USUAL} algorithm=paper")[1].out
    assert "need not accumulate" in estimate(unequal, f"{USUAL} algorithm=paper {advice}")[1].out
    assert advice not in estimate(TWO, f"{USUAL} algorithm=paper")[1].out


def test_the_time_to_an_equal_loss_names_the_settings_that_were_not_measured(estimate):
    assert "not measured with" not in estimate(TWO, f"{USUAL} --step-s=4")[1].out
    said = estimate(TWO, f"{USUAL} algorithm=paper algorithm.sync_every=96")[1].out
    assert "not measured with algorithm=paper or an H of 96." in said


def test_the_syncers_place_leaves_the_large_site_its_bits(planned):
    sites = """
    big: {gpus: H100:32, region: us_east2, price: 96, egress_price: 0.08}
    a: {gpus: H100:8, region: eu_central, price: 24, egress_price: 0.08}
    b: {gpus: H100:8, region: eu_central, price: 24, egress_price: 0.08}
    c: {gpus: H100:8, region: us_east2, price: 24, egress_price: 0.08}
    d: {gpus: H100:8, region: us_east2, price: 24, egress_price: 0.08}
    """
    plan = planned(sites, "--parameters=1.3e9 budget.tokens=26e9")["plan"]
    cheapest = min(plan["places"], key=lambda place: place["traffic"])
    assert "big" in cheapest["thin"] and "big" not in plan["together"]["thin"]


def test_the_syncer_goes_where_its_traffic_is_cheapest(planned):
    for cheap, region in enumerate(["us_east", "eu_west", "us_west"]):
        sites = "\n".join(
            f"s{k}: {{gpus: H100:8, region: {its}, egress_price: {0.1 if k == cheap else 0.2}}}"
            for k, its in enumerate(["us_east", "eu_west", "us_west"])
        )
        words = "--parameters=1e9 --step-s=20 budget.tokens=1e11"
        assert planned(sites, words)["plan"]["together"]["syncer_region"] == region


def test_a_model_fits_by_the_sites_gpus_and_its_learner(planned, estimate):
    sites = """
    sharded: {gpus: A100:8}
    replicated: {gpus: A100:8, learner: {name: ddp, devices: 8}}
    few: {gpus: A100:4}
    large: {gpus: b200:2, task.data.batch_size: 16}
    """
    found = planned(sites, "--parameters=8e9 budget.tokens=1e11")
    rows = {one["site"]["name"]: one for one in found["plan"]["sites"]}
    fit = {name: one["site"]["learner"] for name, one in rows.items() if one["fits"]}
    assert fit == {"sharded": "fsdp2", "large": "fsdp2"} and found["fragments"] == 36
    assert rows["large"]["site"]["step_s"] == pytest.approx(6 * 8e9 * 65_536 / 2250e12 / 0.4)
    assert "fits none" in estimate(sites, "--parameters=7e10 budget.tokens=1e11")[1].out
    assert "large alone" in estimate(sites, "--parameters=15e9 budget.tokens=1e11")[1].out


def test_the_memory_includes_ddps_buckets_and_autocasts_copies(planned):
    sites = "free: {gpus: H100:8}\nddp: {gpus: H100:8, learner: ddp}\nlone: {gpus: H200:1}"
    free, ddp, lone = planned(sites, "--parameters=4e9 budget.tokens=1e11")["plan"]["sites"]
    assert free["site"]["learner"] == "fsdp2" and free["fits"]
    assert not ddp["fits"]
    assert ddp["gpu_bytes"] == pytest.approx((68 + 16 + 8) * 1e9, rel=0.01)
    assert lone["gpu_bytes"] == pytest.approx((68 + 8) * 1e9, rel=0.01)


def test_links_that_leave_too_few_merges_are_the_answer(estimate):
    words = "--parameters=1e9 budget.tokens=1e9 network=eight_regions network.bandwidth_scale="
    thin, good = (estimate(TWO, words + scale)[1].out for scale in ("0.002", "1"))
    assert thin.startswith("It is not worth it") and thin.count("not expected to beat") == 1
    assert "equal loss" not in thin and "equal loss" in good and "not worth" not in good


def test_a_launch_takes_the_file_and_suits_its_smallest_gpu():
    settings = check_settings(with_sites(resolved("launcher=sites", f"launcher.sites={EXAMPLE}")))
    assert settings.syncer_for(8e9).algorithm.fragments == 36


@pytest.mark.parametrize(
    ("sites", "said"),
    [
        ("a: {gpus: 8}", "site a: gpus is 8"),
        ("a: {gpus: H100:0}", "as H100:8"),
        ("a: {gpus: Gaudi:2}", "give the site's gpu_memory_gb"),
        ("a: {gpus: Gaudi:2, gpu_memory_gb: 24}", "give the site's step_s"),
        ("a: {gpus: H100:8, price: cheap}", "site a: price is"),
        ("a: {gpus: H100:8, region: iowa}", "allowed: us_east | us_east2"),
        ("a: {gpus: H100:8}\nb: {}", "site b has no `gpus`"),
    ],
)
def test_a_wrong_site_is_refused_by_name(sites, said, estimate):
    code, output = estimate(sites)
    assert code == 2 and said in output.err and not output.out


def test_all_faults_of_a_file_are_named_at_once(estimate):
    said = estimate("a: {gpus: many, price: low, ssh: a, tunnel: true}\nb: {gpu: H100:8}")[1].err
    assert re.findall(r"site (\w: \w+) is", said) == ["a: gpus", "a: price", "b: gpu"]
    said = estimate("a: {gpus: H100:8, region: iowa}\nb: {region: mars}")[1].err
    assert all(one in said for one in ("iowa", "mars", "b has no `gpus`"))


def test_what_people_type_gives_the_plan_of_a_clean_file(planned):
    typed = "a: {gpus: 8xH100, region: us-east-1, price: $55.04, learner: ddp}\n"
    typed += "b: {gpus: h100 x 8, region: EU-West}"
    clean = TWO.replace("us_east", "us_east, price: 55.04")
    found = planned(typed, "--parameters=1.3B --syncer-price=$2 budget.tokens=26B")
    assert found == planned(clean, "--parameters=1.3e9 --syncer-price=2 budget.tokens=26000000000")


@pytest.mark.parametrize(
    ("text", "figures"),
    [
        ("H100-80GB:8", (8, 80, 989)),
        ("4x NVIDIA A100-SXM4-80GB", (4, 80, 312)),
        ("A100 80GB PCIe:2", (2, 80, 312)),
        ("H100 PCIe:2", (2, 80, 756)),
        ("RTX 4090:4", (4, 24, 165)),
        ("A10G:1", (1, 22, 70)),
        ("8xMI300X", (8, 192, 1307)),
    ],
)
def test_gpus_are_read_as_people_name_them(text, figures):
    assert read_gpus(text)[1:] == figures


def test_traffic_is_free_only_within_a_data_centre_that_the_plan_names(planned):
    def plan(more):
        sites = "\n".join(f"{name}: {{gpus: H100:8, egress_price: 0.1, {more}}}" for name in "ab")
        found = planned(sites, "--parameters=1e9 --step-s=4 budget.tokens=1e10")["plan"]
        return found["together"]["traffic"], " ".join(found["assumptions"])

    usual, said = plan("")
    each_way = 1e10 / (16 * 32_768) * 0.5156 / 24  # GB
    assert usual == pytest.approx(2 * 0.1 * each_way, rel=0.1) and "no region for a, b" in said
    free, said = plan("region: eu_west")
    assert free == 0 and "a, b count as one data centre" in said
    assert plan("region: eu_west, mbit_s: 500")[0] == pytest.approx(usual, rel=0.1)
    assert 0 < plan("mbit_s: 15")[0] < usual / 2  # fewer bits


def test_small_sites_hardly_change_the_time_to_a_loss_and_the_steps_merge_the_budget(planned):
    large, words = TWO.replace(":8", ":64"), "--parameters=1e9 budget.tokens=1e11"
    small = "".join(f"\ns{n}: {{gpus: H100:1, region: us_east}}" for n in range(3))
    two, five = planned(large, words), planned(large + small, words)
    days = two["plan"]["days_to_equal_loss"]
    assert five["plan"]["days_to_equal_loss"] == pytest.approx(days, rel=0.05)
    launched = five["steps"] * five["step_s"] / 86400
    assert launched == pytest.approx(five["plan"]["together"]["days"], rel=1e-3)


def test_at_worst_a_thin_site_adds_nothing(planned):
    def plan(line):
        third = f"\nc: {{gpus: H100:4, region: eu_west, mbit_s: {line}}}" if line else ""
        return planned(TWO + third, "--parameters=1e9 budget.tokens=1e11")["plan"]

    without, thin, good = (plan(line)["days_to_equal_loss"][1] for line in (None, 20, 5000))
    assert thin == pytest.approx(without, rel=0.05) and good < 0.95 * thin


def test_the_printed_command_launches_the_ranks_that_were_planned(planned):
    sites = """
    whole: {gpus: H100:4}
    half: {gpus: H100:4, learner.devices: 2}
    one: {gpus: H100:1}
    job: {gpus: H100:8, learner: fsdp2, slurm: {nodes: 2, gres: gpu:4}}
    """
    found = planned(sites, "--parameters=1e9 budget.tokens=1e10 network=us_eu")
    assert [one["site"]["gpus"][1] for one in found["plan"]["sites"]] == [4, 2, 1, 8]
    words = as_settings(shlex.split(found["plan"]["launch"][-1])[2:])
    values = check_settings(with_sites(resolved(*words))).values
    learners = [site.applied_to(values)["learner"] for site in sites_of(values).values()]
    ranks = [(one["name"], one["devices"]) for one in learners]
    assert ranks == [("ddp", 4), ("ddp", 2), ("single", 1), ("fsdp2", 4)]
    assert (values["trainer"]["max_steps"], values["budget"]["tokens"]) == (found["steps"], 1e10)


def test_a_task_that_cannot_be_counted_is_planned_as_a_dense_model(estimate, planned):
    code, said = estimate(TWO, "task=vision budget.tokens=1e6 --batch-tokens=8")
    assert code == 0 and "assumes a dense language model" in said.out
    found = planned(TWO, "task=vision budget.tokens=1e6 --batch-tokens=8")
    assert found["step_s"] == pytest.approx(6 * found["parameters"] * 8 / 989e12 / 0.4)
    assert estimate(TWO, "task=vision budget.tokens=1e6 --batch-tokens=8 --step-s=1")[0] == 0
    assert estimate(TWO, "task=text budget.tokens=1e12")[0] == 0


def test_a_plan_needs_a_budget_and_says_which_prices_it_lacks(estimate):
    assert "budget.tokens" in estimate(TWO, "--parameters=1e9")[1].err
    assert "The bill lacks `price` of a" in estimate(TWO)[1].out


@pytest.mark.parametrize(
    ("price", "words", "said"),
    [
        ("€20", "", "a.price is $24, but b.price is €20"),
        ("20", "--syncer-price £2", "a.price is $24, but --syncer-price is £2"),
        ("20", "--learners=4", "learners is 4; allowed: 2"),
        ("20", "launcher.sites.b.gpus=A100:2", "would replace all its sites"),
    ],
)
def test_a_plan_refuses_what_contradicts_itself(estimate, price, words, said):
    sites = f"a: {{gpus: H100:8, price: $24}}\nb: {{gpus: H100:8, price: {price}}}"
    code, output = estimate(sites, f"{USUAL} {words}")
    assert code == 2 and said in output.err


@pytest.mark.parametrize("mbit_s", [1, 20])
def test_the_syncer_is_not_put_behind_a_thin_line_to_save_merges(estimate, mbit_s):
    said = estimate(f"{TWO}\nc: {{gpus: H100:8, mbit_s: {mbit_s}}}")[1].out
    assert re.search(r"best in (us_east|eu_west)\..* In site c: .* times as rare", said)
    assert "not worth it" not in said


def test_the_time_to_a_loss_is_not_promised_on_a_thin_line(estimate):
    assert "no gain" in estimate(TWO.replace("eu_west", "eu_west, mbit_s: 20"))[1].out
    assert "no gain" not in estimate(TWO)[1].out


def test_the_budget_sets_the_length_of_a_run_whatever_its_schedule_counts(planned):
    words = f"{USUAL} algorithm.fragments=24 algorithm.sync_every=24 algorithm.apply=rebase"
    usual, short = (planned(TWO, words + more)["plan"] for more in ("", " trainer.max_steps=100"))
    for name in ("days", "traffic_bytes"):
        assert short["together"][name] == pytest.approx(usual["together"][name], rel=0.01)
    assert short["launch"][-1].endswith("trainer.max_steps=100")


def test_a_plan_names_what_its_bill_and_its_command_lack(estimate):
    sites = TWO.replace("}", ", price: 1, egress_price: 1}")
    words = f"{USUAL} --syncer-price=1 network.syncer_region=us_west"
    said = estimate(sites, words)[1].out
    assert "lacks --egress-price for what the syncer sends from us_west." in said
    assert "for each GPU and step, accumulation included: 32,768." in said
    sites = sites.replace("eu_west", "eu_west, trainer.accumulate_grad_batches: 2")
    said = estimate(sites, f"{words} --egress-price=1 --batch-tokens=9000 --chips=600000")[1]
    assert "lacks" not in said.out and "included: 9,000 at a, 18,000 at b." in said.out
    assert "leaves out --chips" in said.err


def test_a_setting_is_used_or_named(estimate, capsys):
    unused = "algorithm.outer.lr=0.5 seed=3 task.data.batch_size=2 timeouts.lease=20"
    sites = TWO.replace("eu_west", "eu_west, trainer.max_steps: 5")
    warning = estimate(sites, f"--parameters=1e9 budget.tokens=1e10 --device=cpu {unused}")[1].err
    assert all(one in warning for one in ("--device", "trainer.max_steps of b"))
    assert all(word.partition("=")[0] in warning for word in unused.split())

    def output(*more):
        words = "--parameters=8e9 --step-s=8 mode=simulate learners=3 network=three_continents"
        assert main(["estimate", *words.split(), *more]) == 0
        said = capsys.readouterr()
        assert not said.err
        return said.out

    used = ("simulate.speeds=[1,1,0.02]", "gpu_memory_gb=40", "--shards=2", "--steps=100")
    assert len({output(), *map(output, used)}) == 1 + len(used)


def test_the_range_of_speed_ups_is_the_benchmarks():
    page = (DOCS / "../scripts/studies/README.md").read_text()
    table = page.partition("results of speed-up")[2]
    rows = re.findall(
        r"^\| one data centre \| (\d+) \| learners .*\(([\d.]+) to ([\d.]+)\)", table, re.M
    )
    assert {int(count): (float(a), float(b)) for count, a, b in rows} == SPEED_UPS
    assert loss_efficiency(4) == (SPEED_UPS[4][0] / 4, NANOGPT_SPEED_UP / 4)
    assert loss_efficiency(1) == (1, 1)
    assert loss_efficiency(3)[0] == pytest.approx((SPEED_UPS[2][0] + SPEED_UPS[4][0]) / 2 / 3)
    assert loss_efficiency(64) == (SPEED_UPS[16][0] / 64, SPEED_UPS[16][1] / 64)


def test_the_manual_shows_what_its_commands_print():
    page = (DOCS / "estimate.md").read_text()
    assert "Equal tokens are not equal loss" in page and EXAMPLE.read_text() in page
    assert estimate_examples.renewed(page) == page, "run scripts/estimate_examples.py"


@pytest.mark.parametrize("name", ["../README.md", "estimate.md"])
def test_the_tables_of_sizes_are_the_estimates(name):
    page = (DOCS / name).read_text()
    outdated = page.replace(" GB |", "0 GB |")
    assert outdated != page
    assert estimate_examples.renewed(outdated) == page, "run scripts/estimate_examples.py"


class MoreVectors(Vectors):
    def __init__(self, own=0):
        super().__init__(own)
        self.vectors.extend(torch.zeros(8) for _ in range(12))  # one for each of 24 fragments


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "gpus", "most_bytes"),
    [
        (8e9, "A100-80GB:4", 1.1),
        (1.3e9, "A100:4", 1.3),  # rounds wait for the queued uploads of Tokyo, as the manual says
    ],
)
def test_tokens_and_bytes_are_those_of_a_simulated_run(
    parameters, gpus, most_bytes, planned, tmp_path
):
    steps = 360  # with the fragments of a long run
    same = f"trainer.max_steps={steps} algorithm.fragments=24 algorithm.sync_every=24"
    same += " merge_threads=16"
    budget = int(steps * 32_768 * (16 + 4 * 312 / 989))  # of 16 H100s and four A100s
    words = f"--parameters={parameters} --learner-cores=8 budget.tokens={budget} {same}"
    found = planned(EXAMPLE.read_text().replace("A100:4", gpus), words)
    run, sites = found["plan"]["together"], [one["site"] for one in found["plan"]["sites"]]
    step_s = sites[0]["step_s"]
    speeds = ",".join(str(step_s / one["step_s"]) for one in sites)
    same += f" simulate.step_s={step_s} simulate.speeds=[{speeds}] simulate.parameters={parameters}"
    values = settings_of([(1, 1)] * 3, same).values
    values["task"]["module"]["_target_"] = f"{__name__}.MoreVectors"
    values["network"] = resolved("network=eight_regions")["network"] | {
        "syncer_region": run["syncer_region"],
        "learner_regions": [one["region"] for one in sites],
    }
    played = play(check_settings(values), tmp_path / "run")
    summary, learners = played.summary, played.summary["per_learner"].values()
    days = steps * step_s / 86400
    merged = [
        its["step_tokens"] * one["steps"] * one["tokens_merged"] / one["tokens"] / days
        for its, one in zip(sites, learners, strict=True)
    ]
    assert sum(run["tokens_per_day"].values()) == pytest.approx(sum(merged), rel=0.1)
    assert 0.9 < found["bytes_per_step"] * steps / sum(summary["bytes"].values()) < most_bytes


def test_the_plan_has_the_bill_that_two_bits_would_give(planned, estimate):
    words = f"{USUAL} --step-s=4 --egress-price=0.1"
    usual = planned(TWO, words)["plan"]
    halved = planned(TWO, f"{words} algorithm.codec=auto_int2")["plan"]
    assert usual["in_two_bits"] == halved["together"]
    share = halved["together"]["traffic"] / usual["together"]["traffic"]
    assert share == pytest.approx(2.125 / 4.125, rel=0.005)
    assert (halved["in_two_bits"], halved["together"]["thin"]) == (None, [])
    assert halved["days_to_equal_loss"][1] >= halved["alone"]["days"]
    for more in ("", "algorithm.codec=auto_int2", "algorithm.codec=int2"):
        assert TWO_BITS_COST in estimate(TWO, f"{words} {more}")[1].out


def test_two_bits_are_not_offered_where_the_links_allow_no_more(planned):
    assert planned(TWO, f"{USUAL} network.mbit_s=100")["plan"]["in_two_bits"] is None


@pytest.mark.parametrize(("precision", "fits"), [("bf16-true", True), ("bf16-mixed", False)])
def test_a_true_precision_has_no_copies_for_autocast(estimate, precision, fits):
    words = f"--parameters=4e9 budget.tokens=1e11 trainer.precision={precision} --json"
    _, printed = estimate("lone: {gpus: H100:1}", words)
    (site,) = json.loads(printed.out)["plan"]["sites"]
    assert site["fits"] == fits
