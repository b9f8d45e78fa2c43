"""Conversations have the tokens of their chat template, and the loss is on the answers."""

from __future__ import annotations

import json
import pickle

import pytest
import torch
from PIL import Image

from dd_lightning.errors import SettingError
from dd_lightning.tasks.models import hub
from dd_lightning.tasks.models.chat import PLAIN_TEMPLATE, ConversationEncoder
from dd_lightning.tasks.streaming import TextStreamDataModule
from tests.small_models import conversation_batch, small, talk, trainer

pytestmark = pytest.mark.unit
EACH, END = "{% for m in messages %}", "{% endfor %}"
PROMPT = "{% if add_generation_prompt %}<s>assistant:{% endif %}"
MARKED = EACH + "<s>{{ m.role }}:{{ m.content | trim }}<e>\n" + END + PROMPT
# as Qwen3's: the last turn is printed differently
THINKING = MARKED.replace(":{{", ":{{ '<think>' if loop.last and m.role == 'assistant' }}{{")
# as Mistral's: the prompt for a turn is no beginning of the whole
MOVING = EACH + "{{ 'Be brief.' if loop.last and m.role == 'user' }}[{{ m.content }} <e>" + END


@pytest.fixture(scope="module")
def tokenizer():
    found = hub.load_tokenizer("bytes")
    found.add_tokens(["<s>", "<e>"], special_tokens=True)
    return found


def answers(tokenizer, encoded):
    return tokenizer.decode([one for one in encoded.labels if one != -100])


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (MARKED, "да<e>user<e>"),
        (THINKING, "да<e><think>user<e>"),
        (MOVING, "да <e>user  <e>"),
        (PLAIN_TEMPLATE, " да<|endoftext|> user <|endoftext|>"),
    ],
    ids=["marked", "thinking", "moving", "plain"],
)
def test_labels_are_the_answers_with_their_ends(tokenizer, template, expected):
    messages = talk("да or user?", "да", "да?", "user ")
    found = pickle.loads(pickle.dumps(ConversationEncoder(tokenizer, template)))(messages)
    assert answers(tokenizer, found) == expected
    strings = [one | {"content": one["content"][0]["text"]} for one in messages]
    assert found.ids == tokenizer.apply_chat_template(strings, chat_template=template)["input_ids"]


def test_a_call_of_a_tool_is_an_answer_and_its_result_is_none(tokenizer):
    call = {"role": "assistant", "content": [], "tool_calls": [{"name": "f"}]}
    messages = [*talk("?"), call, {"role": "tool", "content": "7"}]
    found = ConversationEncoder(tokenizer, PLAIN_TEMPLATE)(messages)
    assert answers(tokenizer, found) == ' [{"name": "f"}]<|endoftext|>'


@pytest.mark.parametrize(
    ("template", "question", "said"),
    [("{{ raise_exception('no way') }}", "?", "no way"), (MARKED, "@?", "needs task=vlm")],
)
def test_a_conversation_that_does_not_suit_is_a_bad_sample(tokenizer, template, question, said):
    with pytest.raises(ValueError, match=said) as caught:
        ConversationEncoder(tokenizer, template)(talk(question, "!"))
    assert not isinstance(caught.value, SettingError)


@pytest.mark.parametrize("text", ["{% for", "no messages"])
def test_a_wrong_template_is_a_wrong_setting(tmp_path, text):
    (tmp_path / "chat.jinja").write_text(text)
    with pytest.raises(SettingError, match="chat_template is"):
        small("causal_lm", chat_template=str(tmp_path / "chat.jinja"))


def test_a_long_conversation_is_never_cut_inside_an_image():
    module = small("vlm", conversation_length=50)
    found = module.encode_conversation(talk("@?", "a", "@?", "b"))
    assert (found.images, found.was_cut) == (1, True)
    assert found.ids.count(module.config.image_token_id) == 16
    with pytest.raises(ValueError, match="conversation_length=50"):
        module.encode_conversation(talk("@@@?", "a"))


def test_without_an_image_the_loss_is_the_texts_and_every_weight_has_a_gradient():
    module = small("vlm")
    module.configure_model()
    batch = conversation_batch(module, talk("?", "a"), talk("and?", "b c"))
    loss = module.loss(batch)
    loss.backward()
    assert loss.item() == pytest.approx(module(**batch).loss.item())
    assert all(one.grad is not None for one in module.parameters() if one.requires_grad)


def test_the_export_prompts_stops_and_scores_as_training_did(tokenizer, tmp_path):
    from transformers import AutoModelForImageTextToText, AutoProcessor

    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "chat_template.jinja").write_text(MARKED)
    module, out = small("vlm", tokenizer=str(tmp_path)), tmp_path / "out"
    module.configure_model()
    module.export_hf(out)
    talks = [talk("@ or @?", "a", "why?", "so"), talk("?", "b"), talk("@", "c")]
    batch, processor = conversation_batch(module, *talks), AutoProcessor.from_pretrained(out)
    images = [Image.new("RGB", (48, 40), one) for one in ("red", "green", "blue")]
    inputs = processor(
        images, processor.apply_chat_template(talks), padding=True, return_tensors="pt"
    )
    assert torch.equal(inputs["input_ids"] * inputs["attention_mask"], batch["input_ids"])
    loaded = AutoModelForImageTextToText.from_pretrained(out)
    torch.testing.assert_close(loaded(**inputs, labels=batch["labels"]).loss, module.loss(batch))
    assert tokenizer.convert_tokens_to_ids("<e>") in loaded.generation_config.eos_token_id
    again = small("vlm", vision=str(out), language=str(out), pretrained=True)
    assert again.processor.chat_template == processor.chat_template


def test_a_language_model_trains_on_the_answers_in_a_file(tmp_path):
    rows = (json.dumps({"messages": talk(f"is it {n}?", "yes")}) for n in range(200))
    (tmp_path / "chats.jsonl").write_text("\n".join(rows))
    module, seen = small("causal_lm", document_masks=True), []
    module.on_train_batch_start = lambda batch, _: seen.append(batch["labels"])
    data = TextStreamDataModule(str(tmp_path / "chats.jsonl"), sequence_length=80, batch_size=2)
    trainer(max_steps=1, default_root_dir=tmp_path).fit(module, data)
    assert module.tokenizer.decode(seen[0][seen[0] >= 0]) == " yes<|endoftext|>" * 4
