"""The ways to write a secret, and the harmless text that resembles them."""

import json
import random
import sys
import uuid
from base64 import b64encode

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser

from dd_lightning.records.data_account import Account
from dd_lightning.records.tape import TAPE, read_events
from dd_lightning.settings import masking
from dd_lightning.settings.masking import bare_url, is_record_of, mask, mask_output, mask_text
from dd_lightning.settings.overrides import quoted
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
SECRET = "s3cR"  # too short to be remembered, so each rule has to find it by itself


@pytest.fixture(autouse=True)
def nothing_is_remembered(monkeypatch):
    monkeypatch.setattr(masking, "_seen", ())
    monkeypatch.setattr(masking, "_arguments", ())


@pytest.mark.parametrize(
    "text",
    [
        "https://me:s3cR@host/a.tar",
        "https://me@firm.example:a@s3cR@host:8080/a.tar",
        "https://me:12s3cR#?@[::1]/a.tar",
        "https://s3cR@host/a.tar",
        "simplecache::s3://ID:a/s3cR+b@bucket/a",
        "socks5://:s3cR@host:1080",
        "https://host/{0..9}.tar?X-Amz-Date=1&X-Amz-Signature=s3cR",
        "https://host/a?download&sig=s3cR%3D",
        "https://host/a::https://me:s3cR@host/b",
        "export A=1 HF_TOKEN=s3cR; true",
        "PGPASSWORD='a s3cR'",
        "ALL,WANDB_API_KEY=s3cR",
        "WANDB_KEY=0123456789s3cR",
        r"mirror=sftp\://me\:s3cR@host",  # as Hydra prints a sweep's jobs
        r"train=https\://host\:1/a?sig\=s3cR",
        r"task.arguments=[--token\=s3cR]",
        "login --token s3cR",
        "task.arguments=['--notify','s3cR']",
        "['seed=1', 'task.arguments=[--api_key,s3cR]']",
        "++launcher.sites.a.setup='login s3cR'",
        r"launcher.setup=login\ s3cR",
        "launcher.sites={a:{ssh:b,setup:'login s3cR'}}",
        "{'setup': 'login s3cR'}",
        "curl -H 'Authorization: Bearer s3cR'",
        "curl -H 'X-Api-Key: s3cR'",
        "hf_s3cRabcdefghijklmnop",
        "sk-proj-abcdefgh_ijkl-mnop-s3cR",
        "sk-ant-api03-abcdefgh_ijkl-s3cR",
        "github_pat_11ABCDEFG0abcdefghijkl_s3cR",
        "wandb_v1_abcdefghijklmnop_s3cR",
        "eyJhbGciOiJIUzI1NiJ9.eyJhIjoxfQ.s3cR",
        "wandbKey=s3cR",
        "--api_keys s3cR",
        "pwd=s3cR",
        "--export ALL,ANY=s3cR",
        "--vendor_key x9Fs3cRq71Lm",
    ],
)
def test_a_secret_is_masked_in_a_message_and_in_a_value(text):
    message = f"it is {text} and fails"
    for masked in (mask_text(message), json.loads(mask_text(json.dumps(message)))):
        assert SECRET not in masked and masked.endswith(" and fails")
    assert SECRET not in mask(text)


@pytest.mark.parametrize(
    "values",
    [
        {"setup": "echo s3cR | login\nmodule load cuda"},
        {"task.data.train": [{"path": 'https://me:a "b" s3cR@host/a'}]},
        {"train": "pipe:curl -u me:s3cR https://host/a.tar"},
        {"arguments": ["--proxy", "me:s3cR@host:3128", "-u", "me:s3cR"], "db_pwd": "s3cR"},
        {"train": ["https://me:a b/s3cR@host/a", "HTTPS://s3cR@host", "https://host?t[0]=s3cR"]},
        {"ssh_command": "sshpass -p s3cR ssh"},
        {"runtime_env": {"env_vars": {"ANY": "s3cR"}}},
        {"storage_options": {"secret": "s3cR", "auth": ["me", "s3cR"]}},
        {"arguments": ["--password", "a s3cR", "--hubToken=a s3cR"]},
        ["launcher.setup=login s3cR", "task.data.train='pipe:get s3cR a.tar'"],
    ],
)
def test_a_secret_is_masked_in_settings_which_stay_recognizable(values):
    masked = mask(values)
    assert SECRET not in str(masked) and mask(masked) == masked
    assert is_record_of([masked, 1], [values, 1]) and not is_record_of([masked, 1], [values, 2])


@pytest.mark.parametrize(
    "value",
    [
        "hf://datasets/org/set@main/a.parquet",
        "http://host:8080/a@2x.png",
        "abfs://container@account/part-??.tar",
        "kill:1@30",
        "ssh://me@host:22",
        "set FSSPEC_GCS_TOKEN=anon, or socks5://[USER:PASSWORD@]HOST:PORT",
        "--key keys/syncer.key budget.tokens=100000",
        {"tokenizer": "gpt2", "eos_token": "</s>", "text_key": "text", "token": True, "setup": ""},
        pytest.param("a=" * 5000, id="a long chain"),
        {"arguments": ["--use-auth", "--lr", "3e-4", "--n_token", 32000, "-v", "-j4", "--", "-1"]},
        {"arguments": ["--model.init_args.lr=0.1", "+data.batchSize=8", "--fp16=True"]},
        {"script": "-m", "arguments": ["train.main", "7"]},
        ["task.arguments=[--lr,0.1],['--lr','0.2']"],
        {"fim_token": "<|fim|>", "pool_token": "mean", "model_key": "google/Gemma2-9B"},
        {"label_key": "labels_v3", "monitorKey": "val/top5", "sort_keys": ["ImageCaption2017"]},
        {"n_token": 32000, "export": {"format": "onnx"}, "max_tokens": 4096},
        "nll/token=2.5 us/token=1250 eval_pass=0.5s PWD=/home/me",
    ],
)
def test_harmless_values_are_kept(value):
    assert mask(value) == value and not masking._seen


@pytest.mark.parametrize("name", ["password", "db_pass", "hf_token", "apiKey", "pwd"])
@pytest.mark.parametrize("value", [123456, "letmein"])
def test_a_plain_value_is_masked_under_the_name_of_a_login(name, value):
    assert mask({name: value}) == {name: masking.MASK}


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        (["--notify", SECRET, "--lr", "1"], "--notify <masked> --lr 1"),
        ([f"--notify={SECRET}", f"hook={SECRET}"], "--notify=<masked> hook=<masked>"),
        ([f"-n{SECRET}", "-phunter", f"-n={SECRET}"], "-n<masked> -p<masked> -n=<masked>"),
        ([SECRET, f"{SECRET}=1", "abcd==", f"--{SECRET}"], "<masked> <masked> <masked> <masked>"),
        (["--password", "123456", "--pin", "1" * 30], "--password <masked> --pin <masked>"),
        ([f"a',] {SECRET}\\", f"1\n{SECRET}"], "<masked> <masked>"),
    ],
)
def test_of_a_scripts_arguments_only_numbers_and_switches_are_kept(words, shown):
    masked = mask({"task": {"arguments": words}})
    assert " ".join(masked["task"]["arguments"]) == shown and mask(masked) == masked
    listed = f"[{','.join(map(quoted, words))}]"
    for override in (f"task.arguments={listed}", f"++sites={{a:{{task.arguments:{listed}}}}}"):
        assert SECRET not in mask(override) and "hunter" not in mask(override)
        OverridesParser.create().parse_override(mask(override))


def test_a_record_hides_what_an_error_quotes_of_an_argument():
    mask({"arguments": ["https://example.invalid/hooks/Zq8xHook41Ab7Kp2", "correct horse"]})
    said = mask_text("no answer from /hooks/Zq8xHook41Ab7Kp2 for 'correct horse'")
    assert said == "no answer from /hooks/<masked> for '<masked>'"


def test_random_keys_are_masked_under_any_name_for_a_key():
    draw = random.Random(0)
    for _ in range(300):
        raw = draw.randbytes(24)
        for key in (raw.hex(), str(uuid.UUID(bytes=raw[:16])), f"k{b64encode(raw).decode()}"):
            assert key not in mask_text(f"vendor_key={key}")


def test_the_default_settings_are_kept():
    values = resolved("task=vlm", "task.data.train=data", "launcher=sites")
    assert mask(values) == values


def test_a_known_secret_is_masked_out_of_context_but_a_common_word_is_not(monkeypatch, capsys):
    monkeypatch.setenv("HF_TOKEN", "from-environment")
    monkeypatch.setenv("DD_PROXY", "me:proxy%20word@host:1")
    monkeypatch.setenv("DB_PASSWORD", "finished")
    mask_output({"setup": "wandb login 0123456789abcdef0123; export TASK=causal_lm"})
    print("from-environment proxy word 0123456789abcdef0123 causal_lm finished", file=sys.stderr)
    assert capsys.readouterr().err == "<masked> <masked> <masked> causal_lm finished\n"


def test_a_url_is_the_same_with_any_login():
    assert bare_url("https://me:a@b c@host/a.tar?sig=1") == "https://host/a.tar"


def test_an_account_that_is_read_back_counts_its_source_once(tmp_path):
    path = "sftp://me:s3cR@host/a"
    account = Account([{"role": "train", "path": path, "files": 1, "bytes": 1, "weight": 1}])
    account.note("skipped", "damaged", path)
    account.write(file := tmp_path / "account.json")
    account.add(Account.load(file))
    assert len(account.sources) == 1 and SECRET not in file.read_text()


def test_a_report_gets_no_secret_from_an_older_tape(tmp_path):
    event = {"event": "run", "t_s": 0, "config": {"setup": SECRET}}
    (tmp_path / TAPE).write_text(json.dumps(event) + "\n")
    assert SECRET not in str(list(read_events(tmp_path)))
