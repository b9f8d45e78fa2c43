"""`export --format hf` at a syncer that has none of the learners' files, and what is refused."""

from __future__ import annotations

import io
import shutil
import zipfile
from pathlib import Path

import pytest
import torch

from dd_lightning import Learner
from dd_lightning.commands import export
from dd_lightning.errors import SettingError
from dd_lightning.hub_models import pretrained_files
from dd_lightning.learner import CannotTakePart, Options
from dd_lightning.learner.exchange.meaning import meaning_of
from dd_lightning.protocol.config import SyncerConfig
from tests.socket_run import run_over_sockets
from tests.support.loops import ADDRESS

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]
WORDS = ["<pad>", "<unk>", "red", "green", "blue"]
VOCABULARY = 4200  # an embedding that is too large to travel as a small constant
IDS = torch.tensor([[2, 3, 4, VOCABULARY - 1]])


def tokenizer_of(words):
    import tokenizers
    import transformers

    inner = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({w: i for i, w in enumerate(words)}, "<unk>")
    )
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="<pad>")


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def base(kind="LlamaForCausalLM", seed=0, **config):
    """A tiny model, loaded from the folder `site`."""
    import transformers

    kind = getattr(transformers, kind)
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    torch.manual_seed(seed)
    shutil.rmtree("site", ignore_errors=True)
    kind(kind.config_class(vocab_size=VOCABULARY, **sizes, **config)).save_pretrained("site")
    tokenizer_of(WORDS).save_pretrained("site")
    return kind.from_pretrained(str(Path("site").absolute()))


def adamw(model):
    return torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], 0.01)


def run(learn):
    config = SyncerConfig.load(
        {"learners": 1, "algorithm": {"preset": "diloco", "fragments": 1, "sync_every": 2}}
    )
    run_over_sockets(Path("run").absolute(), config, learn)


def train(model, loss=lambda model: model(IDS, labels=IDS).loss, **options):
    def learn(address):
        with Learner(
            model, optimizer := adamw(model), max_steps=2, syncer=address, **options
        ) as learner:
            while not learner.done:
                loss(model).backward()
                optimizer.step()
                learner.step()
        learner.load_global()

    run(learn)
    model.eval()


def exported(capsys, *more):
    """What the export into `hf` warns of."""
    capsys.readouterr()
    assert export.main(["run", "--format", "hf", "--out", "hf", *more]) == 0
    return " ".join(line for line in capsys.readouterr().err.splitlines() if "warning:" in line)


def test_the_tokenizer_and_the_dtype_come_home(capsys):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    train(model := base().bfloat16(), tokenizer=tokenizer_of(WORDS))
    shutil.rmtree("site")
    assert exported(capsys) == ""
    assert AutoTokenizer.from_pretrained("hf").encode("blue red") == [4, 2]
    loaded = AutoModelForCausalLM.from_pretrained("hf", dtype="auto")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())


ADAPTERS = {
    "added tokens": (4, {}),
    "tied": (4, {}),
    "new rows only": (4, {}),
    "trained embeddings": (4, {"modules_to_save": ["embed_tokens", "lm_head"]}),
    "on embeddings": (0, {"target_modules": ["embed_tokens", "lm_head"]}),
    "on added tokens": (4, {"target_modules": ["embed_tokens", "lm_head"]}),
    "in place": (0, {}),
}


def with_adapter(kind, seed=0):
    import peft

    (added, fields), model = ADAPTERS[kind], base(seed=seed, tie_word_embeddings=kind == "tied")
    if added:
        model.resize_token_embeddings(VOCABULARY + added, mean_resizing=False)
    config = peft.LoraConfig(**{"task_type": "CAUSAL_LM", "target_modules": ["v_proj"]} | fields)
    if kind != "in place":
        return peft.get_peft_model(model, config)
    model.add_adapter(config)
    return model


@pytest.mark.parametrize(
    "kind", [pytest.param(one, marks=[pytest.mark.slow] * (one != "tied")) for one in ADAPTERS]
)
def test_an_adapter_loads_and_computes_what_was_trained(kind, capsys, monkeypatch):
    import peft

    if kind == "new rows only":
        monkeypatch.setattr(pretrained_files, "MOST_WHOLE_BYTES", 0)
    train(model := with_adapter(kind), tokenizer=tokenizer_of(WORDS))
    if kind != "new rows only":
        shutil.rmtree("site")
    assert exported(capsys) == ""
    new = base(tie_word_embeddings=kind == "tied")
    torch.manual_seed(9)
    new.resize_token_embeddings(model.config.vocab_size, mean_resizing=False)
    torch.testing.assert_close(
        peft.PeftModel.from_pretrained(new, "hf")(IDS).logits, model(IDS).logits
    )


@pytest.mark.slow
def test_what_the_folder_lacks_is_named(capsys, monkeypatch):
    monkeypatch.setattr(pretrained_files, "MOST_WHOLE_BYTES", 0)
    train(with_adapter("added tokens"))
    shutil.rmtree("site")
    with pytest.raises(SettingError, match=r"lm_head\.weight.*needs these embeddings"):
        exported(capsys)
    assert not Path("hf").exists()
    warned = exported(capsys, "--allow-partial")
    assert "lm_head.weight" in warned and "no tokenizer" in warned


class WithAdapter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = with_adapter("on embeddings")

    def forward(self, *arguments, **options):
        return self.model(*arguments, **options)


@pytest.mark.slow
def test_the_adapter_of_a_named_module_is_exported(capsys):
    import peft

    train(module := WithAdapter())
    exported(capsys, "--module", f"{__name__}.WithAdapter")
    loaded = peft.PeftModel.from_pretrained(base(), "hf")
    torch.testing.assert_close(loaded(IDS).logits, module(IDS).logits)


def test_an_adapter_is_refused_if_more_was_trained(capsys):
    model = with_adapter("in place")
    model.model.norm.weight.requires_grad_(True)
    train(model)
    with pytest.raises(SettingError, match=r"norm\.weight \(they were trained outside the adapter"):
        exported(capsys)


def test_a_frozen_part_comes_only_from_the_learners_base_model(capsys):
    from transformers import AutoModelForCausalLM

    model = base()
    model.model.embed_tokens.requires_grad_(False)
    train(model, tokenizer=tokenizer_of(WORDS))
    for lose_base in (lambda: base(seed=1), lambda: shutil.rmtree("site")):
        lose_base()
        with pytest.raises(SettingError, match=r"would lack model\.embed_tokens\.weight"):
            exported(capsys, "--allow-partial")
        assert not Path("hf").exists()
    base()
    with pytest.raises(SettingError, match="is an input"):
        exported(capsys, "--out", "site")
    assert exported(capsys) == ""
    loaded = AutoModelForCausalLM.from_pretrained("hf")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_sentence_model_embeds_as_it_was_trained(capsys):
    from sentence_transformers import SentenceTransformer, models

    base("BertModel")
    model = SentenceTransformer(
        modules=[models.Transformer("site"), models.Pooling(16, "cls"), models.Dense(16, 4)],
        device="cpu",
    )
    batch = {"input_ids": IDS, "attention_mask": torch.ones_like(IDS)}
    train(model, lambda model: model(dict(batch))["sentence_embedding"].sum())
    assert any(name.startswith("pooling.") for name in meaning_of(model, Options.of(ADDRESS)))
    shutil.rmtree("site")
    assert exported(capsys) == ""
    texts = ["red green", "blue"]
    torch.testing.assert_close(
        SentenceTransformer("hf", device="cpu").encode(texts), model.encode(texts)
    )


def test_fields_differ_where_the_meaning_does_and_nowhere_else():
    from transformers import AutoTokenizer

    def differing(model, tokenizer):
        own = meaning_of(model, Options.of(ADDRESS, tokenizer=tokenizer))
        return {name for name, value in own.items() if first.get(name) != value}

    first = meaning_of(base(), Options.of(ADDRESS, tokenizer=tokenizer_of(WORDS)))
    assert (
        differing(base(use_cache=False).bfloat16(), AutoTokenizer.from_pretrained("site")) == set()
    )
    other = base(hidden_act="relu", id2label={0: "dog", 1: "cat"})
    assert differing(other, tokenizer_of(WORDS[:2] + WORDS[:1:-1])) == {
        "config.hidden_act",
        "config.id2label",
        "tokenizer.vocabulary",
    }


def test_another_base_is_refused_also_with_a_checkpoint():
    models = [with_adapter("in place", seed) for seed in (0, 1, 0)]

    def learn(address):
        first, wrong, right = (
            Learner(one, adamw(one), syncer=address, takeover=True) for one in models
        )
        first.start()
        for again in (wrong, right):
            again.load_state_dict(first.state_dict())
        first.leave(says_goodbye=False)
        with pytest.raises(CannotTakePart, match=r"frozen or constant tensors .*embed_tokens"):
            wrong.start()
        wrong.leave(says_goodbye=False)
        right.start()
        right.end()

    run(learn)


@pytest.mark.parametrize("name", ["../outside.json", "/outside.json", "code.py"])
def test_only_data_inside_the_folder_is_taken_from_an_archive(name):
    with zipfile.ZipFile(
        data := io.BytesIO(pretrained_files.pack(base(), tokenizer_of(WORDS))), "a"
    ) as archive:
        archive.writestr(name, "{}")
    with pytest.raises(SettingError, match="no data inside the folder"):
        pretrained_files.ModelFiles(data.getvalue())
