"""Every part of a conversation is trained on, or the data account says that it is not."""

import json

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.tasks.data.conversations import read_messages
from dd_lightning.tasks.models import hub
from dd_lightning.tasks.models.chat import PLAIN_TEMPLATE, ConversationEncoder
from dd_lightning.tasks.streaming import CaptionStreamDataModule, TextStreamDataModule
from tests.support.streamed_data import attached, put, swatch, train, write_rows

pytestmark = pytest.mark.unit
ASK, SAY = {"role": "user", "content": "why"}, {"role": "assistant", "content": "so"}
FUNCTION = {"name": "so", "arguments": '{"a": 1}'}
CALL = {"role": "assistant", "tool_calls": [{"function": FUNCTION}]}
RESULT = {"role": "tool", "content": "7"}


def each(turn, end="<e>"):
    turns = "{% for m in messages %}<{{ m.role }}>{{ " + turn + " }}" + end + "{% endfor %}"
    return turns + "{{ '<assistant>' if add_generation_prompt }}"


@pytest.fixture(scope="module")
def tokenizer():
    found = hub.load_tokenizer("bytes")
    found.add_tokens(["<user>", "<assistant>", "<tool>", "<e>"], special_tokens=True)
    return found


@pytest.fixture
def trained(tokenizer, tmp_path, monkeypatch):
    monkeypatch.setattr("dd_lightning.tasks.streaming.text_feed.ENCODED_BYTES", 2048)  # for speed

    def read(file, template=PLAIN_TEMPLATE):
        """Return the text of the first batch, and the reasons in the account by their kind."""
        options = {"sequence_length": 400, "batch_size": 1, "num_workers": 0}
        data = attached(TextStreamDataModule(str(file), validation=False, **options), tmp_path)
        module = data.trainer.lightning_module
        module.tokenizer = tokenizer
        module.encode_conversation = ConversationEncoder(tokenizer, template)
        text = tokenizer.decode(train(data, 1)[0]["input_ids"][0])
        return text, {kind: list(why) for kind, why in data.account().notes.items() if why}

    return read


@pytest.mark.parametrize(("suffix", "stored"), [("jsonl", json.dumps), ("parquet", list)])
def test_tools_and_reasoning_reach_the_template(trained, tmp_path, suffix, stored):
    tools = [{"name": name, "parameters": {name: 1}} for name in "ab"]
    row = {"Messages": [ASK, SAY | {"reasoning_content": "hm"}], "TOOLS": stored(tools)}
    text, notes = trained(write_rows(tmp_path / f"a.{suffix}", [row]))
    assert f"Tools: {json.dumps(tools)}\nUser: why\nAssistant: <think>hm</think>so" in text
    assert not notes


@pytest.mark.parametrize(
    ("part", "row"),
    [
        ("list of tools", {"messages": [ASK, SAY], "tools": [{"name": "so"}]}),
        ("reasoning", {"messages": [ASK, SAY | {"thinking": "so"}]}),
        ("reasoning", {"question": "why", "answer": "<think>so</think>so"}),
        ("call of a tool", {"messages": [ASK, SAY | {"function_call": FUNCTION}]}),
        ("result of a tool", {"messages": [ASK, RESULT, SAY]}),
        ("system prompt", {"messages": [ASK, SAY], "system": "so"}),
    ],
)
def test_what_a_template_drops_is_counted_as_cut(trained, tmp_path, part, row):
    template = each("m.content.split('</think>')[-1] if m.role in ['user', 'assistant']")
    _, notes = trained(write_rows(tmp_path / "a.jsonl", [row]), template)
    assert notes == {"cut": [f"{part} that the chat template drops"]}


def test_text_that_a_template_escapes_or_trims_is_not_counted(trained, tmp_path):
    row = {"question": 0, "answer": ' "é" <b>\n ', "history": [["first", "yes"]]}
    text, notes = trained(write_rows(tmp_path / "a.jsonl", [row]), each("m.content|trim|tojson"))
    assert '"first"<e><assistant>"yes"<e><user>"0"' in text and not notes


@pytest.mark.parametrize(
    ("reason", "row"),
    [
        ("refused by the chat template", {"messages": [ASK, CALL, RESULT, SAY]}),
        ("conversation with an empty question", {"question": " ", "answer": "so"}),
        ("conversation with an empty question", {"messages": [{"role": "user"}, SAY]}),
        ("conversation without a question", {"messages": [SAY, ASK]}),
        ("conversation with an empty answer", {"messages": [ASK, {"role": "gpt"}, ASK, SAY]}),
        ("`tools` is no list of JSON objects", {"messages": [ASK, SAY], "tools": "[{"}),
    ],
)
def test_a_conversation_that_lacks_a_turn_is_skipped(trained, tmp_path, reason, row):
    file = write_rows(tmp_path / "a.jsonl", [row, {"messages": [ASK, SAY]}])
    assert trained(file, each("m.content"))[1] == {"skipped": [reason]}


ARGUMENTS = "m.tool_calls[0].function.arguments"
CALLS = f"{ARGUMENTS} | tojson if m.tool_calls else m.content"


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (each(CALLS), '{"a": 1}<e>so<e>'),
        (each(CALLS.replace("| tojson", "+ ''")), '{"a": 1}<e>so<e>'),
        (each(CALLS + " if m.role != 'tool' or loop.previtem.tool_calls"), '{"a": 1}<e>so<e>'),
        (each(CALLS, end=""), '{"a": 1}<tool>so<user>'),
    ],
    ids=["arguments as an object", "as text", "a result needs its call", "no end mark"],
)
def test_calls_and_answers_are_labelled_with_their_ends(tokenizer, template, expected):
    messages = read_messages({"messages": [ASK, CALL, RESULT, SAY]})
    labels = ConversationEncoder(tokenizer, template)(messages).labels
    assert tokenizer.decode([one for one in labels if one >= 0]) == expected


def test_capitals_give_the_result_of_a_clean_table(trained, tmp_path):
    rows = "".join(f"why {number};so\n" for number in range(30))
    clean = trained(put(tmp_path / "clean" / "a.csv", f"question;answer\n{rows}"))
    assert trained(put(tmp_path / "a.csv", f"QUESTION; Answer\n{rows}")) == clean


@pytest.mark.parametrize("title", ["Our FAQ\n", "Our FAQ;\n;\n", "Sales, May, 2026\n\n", "\n"])
def test_a_title_above_the_header_is_named(trained, tmp_path, title):
    with pytest.raises(SettingError, match="if a title stands above the header, remove it"):
        trained(put(tmp_path / "a.csv", f"{title}question;answer\nwhy;so\n"))


def test_a_row_of_data_is_not_taken_for_the_header(trained, tmp_path):
    with pytest.raises(SettingError, match=r"columns kind, body.*title"):
        trained(put(tmp_path / "a.csv", "kind,body\ntext,hello\ntext,world\n"))
    assert "hello" in trained(put(tmp_path / "a.csv", "TEXT\nhello\ntext\nworld\n"))[0]


def test_a_table_of_images_may_have_capitals(tmp_path):
    put(tmp_path / "a.bmp", swatch(1))
    file = put(tmp_path / "a.csv", "IMAGE,QUESTION,ANSWER\na.bmp,the,river\n")
    data = CaptionStreamDataModule(str(file), validation=False, batch_size=1, num_workers=0)
    assert (train(attached(data, tmp_path), 1)[0]["labels"] >= 0).sum() == 2
