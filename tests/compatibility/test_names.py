"""What each release offered is still there: names, their parameters, flags, Hydra's keys."""

import contextvars
import copy
import dataclasses
import importlib
import json
import pickle
import re
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.records.tape import FIELDS
from tests.compatibility import surface
from tests.pages import DOCS

pytestmark = [pytest.mark.unit, pytest.mark.filterwarnings("ignore:.*is deprecated; ")]
FOLDER = Path(__file__).parent / "releases"
RELEASES = {file.stem: json.loads(file.read_text()) for file in sorted(FOLDER.glob("*.json"))}
BY_POSITION = 8  # of a record with more fields, the others are given by name
CONVERTED = {  # not in the signature; test_arguments_of_the_first_release_work calls them
    ("SyncerModule", "layout values config versions deliver= keep_versions="),
    ("check_outer", "spec"),
}


def breaks(old, new):
    """Why a call that fitted the old parameters may not fit the new ones; None if each does."""

    def read(text):
        words = text.split()
        ends = next((index for index, word in enumerate(words) if word[0] == "*"), len(words))
        named = {word.rstrip("="): word.endswith("=") for word in words if word[0] != "*"}
        return list(named)[:ends], named, any(word.startswith("**") for word in words)

    (old_order, old_named, _), (order, named, takes_any) = read(old), read(new)
    if gone := [name for name in old_named if name not in named and not takes_any]:
        return f"no longer takes {gone}"
    if needed := [name for name in named if not named[name] and old_named.get(name, True)]:
        return f"now needs {needed}"
    old_order = old_order[:BY_POSITION]
    if order[: len(old_order)] != old_order and not takes_any:
        return f"takes {order} by position, not {old_order}"
    return None


def lost_names(names):
    import lightning.pytorch  # noqa: F401 - the strategy's classes build on it

    for package, listed in names.items():
        for name, old in listed.items():
            try:
                new = getattr(importlib.import_module(package), name)
            except (ImportError, AttributeError) as error:
                yield f"{package}.{name}: {error}"
            else:
                if old is None or (name, old) in CONVERTED:
                    continue
                if not callable(new):
                    yield f"{package}.{name} can no longer be called"
                elif why := breaks(old, surface.parameters(new) or "**"):
                    yield f"{package}.{name} {why}"


@pytest.mark.parametrize("release", RELEASES)
def test_names_import_and_take_their_arguments(release):
    lost = "\n".join(lost_names(RELEASES[release]["names"]))
    assert not lost, f"keep these, if need be in dd_lightning/deprecated.py:\n{lost}"


def lost_methods(methods):
    import lightning.pytorch  # noqa: F401 - the strategy's classes build on it

    for path, names in methods.items():
        package, _, name = path.rpartition(".")
        exported = getattr(importlib.import_module(package), name)
        yield from (f"{path}.{method}" for method in names.split() if not hasattr(exported, method))


@pytest.mark.parametrize("release", [name for name in RELEASES if "methods" in RELEASES[name]])
def test_exported_classes_keep_their_public_methods(release):
    assert list(lost_methods(RELEASES[release]["methods"])) == []


def test_a_dropped_method_is_noticed(monkeypatch):
    from dd_lightning.lab.simulate import DataParallelRun

    monkeypatch.delattr(DataParallelRun, "on_fit_start")
    lost = lost_methods(RELEASES["00ef89c"]["methods"])
    assert list(lost) == ["dd_lightning.lab.simulate.DataParallelRun.on_fit_start"]


@pytest.mark.parametrize("release", RELEASES)
def test_flags_are_accepted(release):
    lost = {
        f"{command} {flag}"
        for command, flags in RELEASES[release]["flags"].items()
        for flag in set(flags.split()) - set(surface.flags(command))
    }
    assert lost == set()


def test_launch_accepts_its_own_flag_beside_hydras(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", [])
    assert contextvars.copy_context().run(main, ["launch", "--details", "--cfg", "job"]) == 0
    assert "learners:" in capsys.readouterr().out


@pytest.mark.parametrize("release", RELEASES)
def test_hydras_choices_and_keys_exist(release):
    assert set(RELEASES[release]["choices"]) - set(surface.choices()) == set()
    keys = RELEASES[release]["keys"].items()
    assert {(one, key) for one, old in keys for key in set(old) - surface.keys(one)} == set()


@pytest.mark.parametrize("release", [name for name in RELEASES if "syncer" in RELEASES[name]])
def test_the_syncers_settings_exist(release):
    assert set(RELEASES[release]["syncer"]) - surface.syncer_settings() == set()


@pytest.mark.parametrize("release", [name for name in RELEASES if "tape" in RELEASES[name]])
def test_the_tape_has_its_events_and_fields(release):
    then = {(event, one) for event, old in RELEASES[release]["tape"].items() for one in old.split()}
    assert then - {(event, one) for event, fields in FIELDS.items() for one in fields} == set()


def test_a_new_name_is_exported_only_with_an_entry_in_the_api_reference():
    entries = re.findall(r"^::: (\S+)", (DOCS / "api.md").read_text(), re.MULTILINE)
    unlisted = [
        f"{package.__name__}.{name}"
        for package in (*surface.packages("dd_lightning"), *surface.packages("dd_lightning.tasks"))
        for name in getattr(package, "__all__", ())
        if not any(name in one["names"].get(package.__name__, ()) for one in RELEASES.values())
        if not any(fnmatchcase(entry, f"{package.__name__}*.{name}") for entry in entries)
    ]
    assert not unlisted, "import these from their modules, or promise them to users in docs/api.md"


def test_taking_away_is_noticed(monkeypatch):
    import dd_lightning.algorithm

    monkeypatch.setattr(dd_lightning.algorithm, "token_weight", lambda tokens: 0.0)
    names = {"dd_lightning.algorithm": {"token_weight": "tokens steps", "never_there": None}}
    assert len(list(lost_names(names))) == 2
    assert breaks("a b=", "a b") and breaks("a", "a b") and breaks("a b", "b a")
    assert breaks("a b=", "a * b=") and not breaks("a b=", "a= b= * c=")


def test_aliases_warn_and_say_what_to_use():
    with pytest.warns(DeprecationWarning, match="use `GraceEstimator`") as caught:
        from dd_lightning.algorithm import grace_window  # noqa: F401
    assert caught[-1].filename == __file__
    with pytest.raises(ImportError):
        import dd_lightning.network.never_there  # noqa: F401


def test_aliases_give_what_they_gave():
    from dd_lightning import algorithm as old
    from dd_lightning.lab import network
    from dd_lightning.network import Outage
    from dd_lightning.network import Path as OldPath
    from dd_lightning.network.profiles import Link

    assert (Link, OldPath) == (network.Link, network.LinkPath)
    assert Outage(frozenset("ba"), 1, 2) == network.Outage(1, 2, pair="a-b")
    assert isinstance(network.Outage(1, 2, region="a"), Outage) and not isinstance(1, Outage)
    sizes = {"a.0.w": 4, "a.1.w": 3, "a.2.w": 2, "a.3.w": 1}
    assert old.Strided()(sizes, 2) == [["a.0.w", "a.2.w"], ["a.1.w", "a.3.w"]]
    made = old.resolve("f", {"_target_": "dd_lightning.algorithm.Balanced"}, old.FRAGMENTERS)
    assert sorted(made(sizes, 2)) == [["a.0.w", "a.3.w"], ["a.1.w", "a.2.w"]]
    x, y = torch.eye(2)
    assert old.agreement([x, y], [1, 1]) == pytest.approx(0.5**0.5)
    assert old.from_delta(3 * x, x, y).tolist() == [2, 1]
    assert old.reanchored(x / 3, x / 3, (x / 3).bfloat16()).tolist() == [0, 0]
    assert old.grace_window(2, 1.0, 0.5, 0.5) == pytest.approx(0.8)
    assert old.running_pairs(["n.running_var", "n.running_mean", "m.running_mean"]) == [
        ("n.running_mean", "n.running_var")
    ]
    model = torch.nn.ModuleDict({"e": torch.nn.Embedding(2, 2), "head": torch.nn.Linear(2, 2)})
    assert old.average_rule_names(model) == {"e.weight", "head.weight"}
    assert (old.preset("diloco")["quorum"], old.PRESETS["paper"]["sync_every"]) == ("all", 24)
    assert old.check_int("n", 3, 1) == 3 and not old.warn_few_merges(1000, 10, 0.9)
    with pytest.raises(ValueError, match="n is True; allowed: an integer from 1"):
        old.check_int("n", True, 1)


def test_an_optimizers_fields_are_taken_in_the_order_of_either_release():
    from dd_lightning.tasks.optimizer import OptimizerConfig

    named = {"lr": 0.1, "schedule": "constant", "warmup_steps": 3}
    assert OptimizerConfig(0.1, "constant", 3) == OptimizerConfig(**named)
    muon = OptimizerConfig(**named, kind="muon", muon_lr=0.2)
    assert OptimizerConfig("muon", 0.1, 0.2, "constant", 3) == muon
    assert OptimizerConfig("muon", lr=0.1) == OptimizerConfig(kind="muon", lr=0.1)


def test_arguments_of_the_first_release_work():
    from dd_lightning import SyncerConfig, SyncerModule
    from dd_lightning.algorithm import check_outer, merge_buffers
    from dd_lightning.protocol import TensorInfo, build_layout

    config = SyncerConfig(max_message_mib=64)
    tensors = [TensorInfo(name=f"w{n}", shape=(2,), kind="parameter") for n in range(24)]
    layout = build_layout(tensors, config.algorithm)
    values = {tensor.name: torch.ones(2) for tensor in tensors}
    module = SyncerModule(layout, values, config, [(1, 0)] * layout.num_fragments)
    torch.testing.assert_close(dict(module.state_dict()), values)
    with pytest.raises(ValueError, match=r"outer\.lr"):
        check_outer(spec={"lr": -1})
    sent = [{"m": torch.tensor([x]), "v": torch.zeros(1)} for x in (-1.0, 1.0)]
    assert merge_buffers(sent, [1, 1], pairs=[("m", "v")])["v"].item() == 1


def test_the_registries_hold_classes_as_in_the_first_release(monkeypatch):
    from dd_lightning import algorithm as old

    assert old.CODECS["bf16"].encodes == "delta" and old.CODECS["none"].__name__ == "NoCodec"
    assert old.CODECS["none"] == old.NoCodec != old.CODECS["bf16"]
    assert bytes(old.CODECS["none"]().encode(torch.ones(1))) == b"\x00\x00\x80\x3f"
    assert old.MERGE_RULES["rda"](min_numel=4) == old.RadialDirectional(4)
    assert old.FRAGMENTERS["tensor"]()({"a": 1, "b": 1}, 2) == [["a"], ["b"]]

    class Mine(old.CODECS["none"]):
        pass

    monkeypatch.setitem(old.CODECS, "mine", Mine)
    made = old.resolve("codec", "mine", old.CODECS)
    assert type(made) is Mine and isinstance(made, old.CODECS["none"])
    assert not isinstance(made, old.CODECS["bf16"])
    assert old.resolve("codec", made, {"mine": Mine}) is made


def test_the_registries_hold_import_paths_as_in_the_second_release(monkeypatch):
    from dd_lightning import SyncerConfig
    from dd_lightning import algorithm as old

    path = "dd_lightning.algorithm.merge.Average"
    entry = old.MERGE_RULES["average"]
    assert entry == path == json.loads(json.dumps(entry)) and entry in {path}
    assert copy.deepcopy(entry) == pickle.loads(pickle.dumps(entry)) == path
    settings = {"learners": 1, "algorithm": {"merge": {"_target_": entry}}}
    assert SyncerConfig.load(settings).to_dict()["algorithm"]["merge"] == {"_target_": path}
    assert old.import_class("merge", entry) is old.Average
    monkeypatch.setitem(old.MERGE_RULES, "mine", path)
    assert old.resolve("merge", "mine", old.MERGE_RULES) == old.Average()


def test_the_strategys_arguments_are_its_attributes():
    from dd_lightning import DecoupledDiLoCoStrategy

    given = {"tokens": len, "connect_timeout": 5, "takeover": True, "data_slot": 3}
    strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:29400", "a", **given)
    assert (strategy.tokens, strategy.connect_timeout_s, strategy.takeover) == (len, 5, True)
    strategy.data_slot += 1
    assert strategy.options.data_slot == 4


def test_text_is_prepared_by_the_function_of_the_first_release(tmp_path):
    from dd_lightning.tasks.data import read_manifest
    from dd_lightning.tasks.text import TextData, prepare

    (tmp_path / "text").mkdir()
    for number in range(40):
        (tmp_path / f"text/{number}.txt").write_text(f"Document {number}. " * 20)
    where = {"source": "folder", "path": str(tmp_path / "text"), "cache_dir": str(tmp_path)}
    folder = prepare(where | {"num_shards": 2, "sequence_length": 16, "batch_size": 4})
    assert len(read_manifest(folder).train) == 2
    assert TextData.select(where | {"batch_size": 4}) == TextData(**where)


def test_the_strategys_data_and_identity_can_be_set():
    from dd_lightning import DecoupledDiLoCoStrategy

    strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:29400", "a")
    with pytest.warns(DeprecationWarning, match="setting strategy") as caught:
        strategy.data = "none"
        strategy.identity = dataclasses.replace(strategy.identity, learner="b")
    assert [one.filename for one in caught] == [__file__] * 2
    assert (strategy.options.data, strategy.options.identity.learner) == ("none", "b")


def test_the_strategys_surroundings_are_its_runtime():
    from dd_lightning import DecoupledDiLoCoStrategy

    strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:29400", "a")
    assert strategy.surroundings is None
    own = SimpleNamespace(now=lambda: 7.0, incarnation=lambda: "x", comm=lambda *given: given)
    strategy.surroundings = own
    runtime = strategy.runtime
    assert (runtime.now(), runtime.incarnation(), runtime.make_comm(1, 2)) == (7.0, "x", (1, 2))
    assert strategy.surroundings is own
    strategy.surroundings = None
    assert strategy.runtime is None


def test_the_strategy_tells_the_data_position_of_its_welcome():
    from dd_lightning import DecoupledDiLoCoStrategy

    strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:29400", "a")
    strategy._learner = SimpleNamespace(welcome=SimpleNamespace(data_position=12))
    with pytest.warns(DeprecationWarning, match="given_data_position is deprecated") as caught:
        assert strategy.given_data_position == 12
    assert caught[-1].filename == __file__


def test_codecs_take_a_dtypes_name_and_bf16_none():
    from dd_lightning.algorithm import BFloat16Codec, NoCodec

    sent, halves, plain = torch.tensor([1.5, -2.0]), BFloat16Codec(), NoCodec()
    torch.testing.assert_close(halves.decode(halves.encode(sent), (2,)), sent)
    torch.testing.assert_close(halves.decode(halves.encode(sent), [2], "float64"), sent.double())
    torch.testing.assert_close(plain.decode(plain.encode(sent), (2,), dtype="float32"), sent)
    assert (halves.num_bytes((2, 3)), plain.num_bytes((2, 3), "float64")) == (12, 48)
    with pytest.raises(ValueError, match="dtype is None"):
        plain.num_bytes((2, 3))


def test_a_rule_merges_and_compares():
    from dd_lightning.algorithm import RadialDirectional

    gradients, weights = [*torch.eye(2), torch.ones(2)], [1, 1, 0]
    merged, found = RadialDirectional(min_numel=0).merge_and_compare(gradients, weights)
    assert merged.tolist() == pytest.approx([0.5**0.5] * 2)
    assert (found.agreement, found.cosine) == pytest.approx((0.5**0.5, 0))
    assert RadialDirectional().merge_and_compare(gradients, weights)[0].tolist() == [0.5, 0.5]


def test_a_network_is_a_table():
    from dd_lightning.network import WanProfile

    config = {"name": "n", "regions": ["a", "b"], "syncer_region": "a", "learner_regions": ["b"]}
    config["links"], config["assumed"] = {"a-b": {"rtt_ms": 80, "mbit_s": 100}}, ["rtt_ms"]
    config["outages"] = [{"region": "b", "start_s": 5, "seconds": 2, "every_s": 30}]
    assert WanProfile.from_config(config).table() == [
        {"region": "b", "syncer_region": "a", "rtt_ms": "80*", "up_mbit_s": "100"}
        | {"down_mbit_s": "100", "jitter_ms": "0", "loss": "0", "tcp": "cubic", "window_mib": "24"}
        | {"slow_start": "True", "outages": "2 s at 5 s every 30 s"}
    ]


def test_a_data_module_takes_the_order_of_either_release():
    from dd_lightning.tasks.data import Split
    from dd_lightning.tasks.text import TextDataModule

    first = (8, 0, 0, 0, 1, 256)
    old = TextDataModule(*first, "dirichlet", 0.7, 3, True)
    assert (old.split, old.group_losses) == (Split("dirichlet", 0.7, 3), True)
    new = TextDataModule(*first, "tune", "dirichlet", 0.7, 3)
    assert (new.split, old.validation_half, new.validation_half) == (old.split, "all", "tune")


def test_a_data_module_says_and_decides_its_splits():
    from dd_lightning.tasks.text import TextDataModule

    class Even(TextDataModule):
        def splits(self):
            return ("iid",)

    assert TextDataModule(source="sotu").splits() == ("iid", "era", "dirichlet")
    with pytest.raises(ValueError, match=r"split is 'group', allowed.* are \('iid',\)"):
        Even(split="group")


def test_the_vision_configs_build_their_networks():
    from dd_lightning.tasks.vision import ResNetConfig, ViTConfig

    vit, resnet = ViTConfig(width=8, depth=1).build(4, 5), ResNetConfig(width=2).build(4, 5)
    assert (vit.hidden_dim, resnet.conv1.out_channels) == (8, 2)
    assert vit(torch.ones(2, 3, 4, 4)).shape == resnet(torch.ones(2, 3, 4, 4)).shape == (2, 5)


def test_a_series_hands_each_event_to_its_parts_once():
    from dd_lightning.records.series import Series

    step = {"t_s": 1.0, "step": 1, "members": ["0", "1"], "tokens": [4, 4]}
    step |= {"compute_s": 0.5, "reduce_s": 0.5}
    fed = Series()
    fed.feed({"event": "all_reduce", **step})
    called = Series()
    called.on_all_reduce(step)
    assert list(fed.contributors) == list(called.contributors) == [(1.0, 2)]


@pytest.mark.parametrize("kind", ["round_open", "merge", "all_reduce", "state", "dead", "leave"])
def test_a_subclass_of_series_can_replace_the_handlers_of_0_7(kind, monkeypatch):
    from dd_lightning.records.series import Series

    seen = []
    monkeypatch.setattr(Series, f"on_{kind}", seen.append)  # fails if there is no such method
    Series().feed({"event": kind})
    assert seen == [{"event": kind}]
