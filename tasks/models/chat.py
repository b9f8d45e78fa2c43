"""Tokenizes conversations with a chat template, for instruction tuning with a loss mask.

Only the assistant's answers get labels. Templates differ in much, so their habits are found by
rendering small made-up conversations (`_probe`).
"""

from __future__ import annotations

import json
import math
import re
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from dd_lightning.errors import SettingError
from dd_lightning.settings.yaml_files import read_text
from dd_lightning.tasks.data.conversations import REASONING

from . import hub
from .chat_parts import dropped_parts
from .head_loss import IGNORED

Messages = Sequence[Mapping[str, Any]]
IMAGE_TOKEN = "<image>"
# for a model that has no template
PLAIN_TEMPLATE = (
    "{% if tools %}Tools: {{ tools | tojson }}{{ '\\n' }}{% endif %}"
    "{% for message in messages %}"
    "{{ message.role | capitalize }}: "
    "{% if message.thinking %}<think>{{ message.thinking }}</think>{% endif %}"
    "{{ message.content }}"
    "{% if message.tool_calls %}{{ message.tool_calls | tojson }}{% endif %}"
    "{{ eos_token if message.role == 'assistant' else '\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
# Put before a language model's template, this turns lists of images and text into strings.
JOIN_PARTS = (
    "{% set joined = namespace(messages=[]) %}"
    "{% for message in messages %}"
    "{% set text %}"
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content or [] %}"
    "{{ '" + IMAGE_TOKEN + "' if part.type == 'image' else part.text }}"
    "{% endfor %}{% endif %}"
    "{% endset %}"
    "{% set joined.messages = joined.messages + [dict(message, content=text)] %}"
    "{% endfor %}"
    "{% set messages = joined.messages %}{{ '' }}"
)
_QUESTION = {"role": "user", "content": "?"}
_STAND_IN = {"role": "assistant", "content": "\U0010fffd"}  # a character for private use


class Encoded(NamedTuple):
    """A conversation's token ids and unshifted labels, without padding.

    `images` is the number of images that remain after truncation.
    """

    ids: list[int]
    labels: list[int]
    images: int
    was_cut: bool


class Incomplete(Encoded):
    """A conversation of which the template does not print the parts named in `dropped`."""

    dropped: Sequence[str] = ()


def chat_template_of(tokenizer: Any, file: str | None) -> str:
    """Return the template in `file`, else the tokenizer's, else a plain one.

    Raises SettingError.
    """
    if file is not None:
        from jinja2 import TemplateError

        with hub.loading("chat_template", file, "null, or a Jinja file that prints the messages"):
            template = read_text(hub.located(file), kind="Jinja").replace("\r\n", "\n")
            try:
                ConversationEncoder(tokenizer, template).stop_token()
            except TemplateError as error:
                raise ValueError(error) from error
        return template
    if tokenizer.chat_template:
        return tokenizer.get_chat_template()
    has_beginning = tokenizer.encode("a")[:1] == [tokenizer.bos_token_id]
    return "{{ bos_token }}" + PLAIN_TEMPLATE if has_beginning else PLAIN_TEMPLATE


class ConversationEncoder:
    """Turns messages into the ids that `apply_chat_template` gives, with labels; picklable.

    An answer is located by replacing it with a placeholder and seeing which text changes. So the
    template needs no marks, and may print earlier turns differently from the last. The special
    token after an answer gets a label too, so that the model learns to stop.

    Args:
        image_tokens: the number of tokens for one image, or 0 if the model takes no images.
        limit: a longer conversation is cut after its last label within so many tokens.
    """

    def __init__(
        self, tokenizer: Any, template: str, image_tokens: int = 0, limit: float = math.inf
    ) -> None:
        self._tokenizer = tokenizer
        self.template = template
        self._image_tokens = image_tokens
        self._limit = limit

    def __call__(self, messages: Messages) -> Encoded:
        """Encode a conversation.

        Raises ValueError if it does not suit the template or the model.
        """
        from jinja2 import TemplateError

        parts = [_parts(message) for message in messages]
        images = sum(part["type"] == "image" for message_parts in parts for part in message_parts)
        if images and not self._image_tokens:
            raise ValueError("a conversation has an image, which needs task=vlm")
        joined = [
            {**self._adapted(message), "content": "".join(map(_as_text, message_parts))}
            for message, message_parts in zip(messages, parts, strict=True)
        ]
        try:
            ids, labels = self._labelled(joined)
            dropped = dropped_parts(joined, self._render)
        except (TemplateError, TypeError) as error:
            raise ValueError(f"the chat template refuses a conversation: {error}") from error
        encoded = self._with_images(ids, labels, images)
        if dropped:
            encoded = Incomplete(*encoded)
            encoded.dropped = dropped
        return encoded

    def stop_token(self) -> int | None:
        """Return the special token that ends an answer, if the template has one."""
        text = self._render([_QUESTION, _STAND_IN])
        _, answer, rest = text.partition(_STAND_IN["content"])
        if not answer:
            raise ValueError("the chat template does not print the answers")
        match = self._special.match(rest.strip() or self._opening("user"))
        return self._tokenizer.convert_tokens_to_ids(match[1]) if match else None

    def stop_after_answers(self, generation_config: Any) -> None:
        """Make `generate` stop where an answer ends, beside where it stops already."""
        from jinja2 import TemplateError

        try:
            stop = self.stop_token()
        except (TemplateError, TypeError, ValueError):  # then no conversation was trained on
            return
        ends = generation_config.eos_token_id
        ends = [ends] if isinstance(ends, int) else list(ends or ())
        if stop is not None and stop not in ends:
            generation_config.eos_token_id = [*ends, stop]

    @cached_property
    def _special(self) -> re.Pattern[str]:
        """A pattern for one special token after any white space. Longer tokens are tried first."""
        tokens = [
            token.content
            for token in self._tokenizer.added_tokens_decoder.values()
            if token.special
        ]
        tokens = sorted([*tokens, self._tokenizer.eos_token], key=len, reverse=True)
        return re.compile(rf"\s*({'|'.join(map(re.escape, tokens))})")

    @cached_property
    def _reasoning_keys(self) -> Sequence[str]:
        """The message key from which the template reads reasoning, or else all of `REASONING`."""
        for key in REASONING:
            answer = {"role": "assistant", "content": "!", key: _STAND_IN["content"]}
            if _STAND_IN["content"] in self._probe([_QUESTION, answer]):
                return [key]
        return REASONING

    @cached_property
    def _takes_arguments_as_text(self) -> bool:
        """Whether the template, like DeepSeek's, refuses a call's arguments as an object."""
        call = {"type": "function", "id": "0" * 9, "function": {"name": "f", "arguments": {}}}
        as_object, as_text = (
            self._probe([_QUESTION, {"role": "assistant", "content": "", "tool_calls": [variant]}])
            for variant in (call, _with_text_arguments(call))
        )
        return bool(as_text) and not as_object

    def _adapted(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        """Give a turn's calls and reasoning the form in which the template reads them."""
        if (calls := message.get("tool_calls")) and self._takes_arguments_as_text:
            message = {**message, "tool_calls": [_with_text_arguments(call) for call in calls]}
        texts = [str(message[key]) for key in REASONING if message.get(key)]
        if not texts:
            return message
        reasoning = "\n".join(dict.fromkeys(texts))
        return _without(message, *REASONING) | dict.fromkeys(self._reasoning_keys, reasoning)

    @cached_property
    def _lacks_end_mark(self) -> bool:
        return self._probe([_QUESTION, _STAND_IN]).rstrip().endswith(_STAND_IN["content"])

    def _opening(self, role: str) -> str:
        """Return the special token with which a turn of this role begins after an answer, or "".

        Some templates, such as GLM's, have no other mark for the end of an answer.
        """
        text = self._probe([_QUESTION, _STAND_IN, _QUESTION | {"role": role}])
        match = self._special.match(text.partition(_STAND_IN["content"])[2])
        return match[1] if match else ""

    def _probe(self, messages: Messages, prompts: bool = False) -> str:
        """Render a conversation that we have made up; "" if the template refuses it."""
        from jinja2 import TemplateError

        try:
            return self._render(messages, prompts)
        except (TemplateError, TypeError):
            return ""

    def _render(self, messages: Messages, prompts: bool = False) -> str:
        tools = [tool for message in messages for tool in message.get("tools", ())]
        turns = [_without(message, "tools") for message in messages]
        return self._tokenizer.apply_chat_template(
            turns,
            tools=tools or None,
            chat_template=self.template,
            tokenize=False,
            add_generation_prompt=prompts,
        )

    def _labelled(self, messages: Messages) -> tuple[list[int], list[int]]:
        """Tokenize the rendered conversation, and return its ids and the labels of its answers."""
        if not getattr(self._tokenizer, "is_fast", False):
            raise SettingError(
                "the data has conversations, but the tokenizer does not tell where its tokens are "
                "in the text; allowed as task.module.tokenizer: one with a tokenizer.json."
            )
        text = self._render(messages)
        ending = ""
        if messages[-1]["role"] == "assistant" and self._lacks_end_mark:
            ending = self._opening("tool" if messages[-1].get("tool_calls") else "user")
        tokens = self._tokenizer(
            text + ending, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        ids = list(tokens["input_ids"])
        offsets = tokens["offset_mapping"]
        labels = [IGNORED] * len(ids)
        last = 0
        for turn, message in enumerate(messages):
            if message["role"] == "assistant" and last < self._limit:
                start, end = self._answer(messages, turn, text)
                if ending and turn == len(messages) - 1:
                    end = len(text + ending)
                first = bisect_right(offsets, start, key=lambda span: span[1])
                last = bisect_left(offsets, end, key=lambda span: span[0])
                labels[first:last] = ids[first:last]
        return ids, labels

    def _answer(self, messages: Messages, turn: int, text: str) -> tuple[int, int]:
        """Return where a turn's answer begins and ends in the text of the whole conversation."""
        whole = text
        if messages[turn].get("tool_calls"):
            # Some templates print a tool's result only after its call: a stand-in removes both.
            messages, text = self._beginning(messages[: turn + 1], text) or (messages, text)
        stand_in = _STAND_IN | {"tools": messages[turn].get("tools", ())}
        replaced = self._render([*messages[:turn], stand_in, *messages[turn + 1 :]])
        if replaced == text:
            raise ValueError("the chat template does not print an answer")
        # The answer lies between the common prefix and the common suffix of the two renderings.
        start = _shared(text, replaced)
        end = len(text) - _shared(text[start:][::-1], replaced[start:][::-1])
        if turn and (prompt := self._beginning(messages[:turn], text, prompts=True)):
            start = min(start, len(prompt[1]))  # all that `generate` has to write
        stop = self._special.match(whole if self._lacks_end_mark else text, end)
        return start, stop.end() if stop else end

    def _beginning(
        self, head: Messages, text: str, prompts: bool = False
    ) -> tuple[Messages, str] | None:
        """Return the turns `head` and their rendering if `text` starts with it, and otherwise None.

        The turns are also tried without their reasoning, which many templates drop from earlier
        turns.
        """
        for turns in (head, [_without(message, *REASONING) for message in head]):
            if (beginning := self._probe(turns, prompts)) and text.startswith(beginning):
                return turns, beginning
        return None

    def _with_images(self, ids: list[int], labels: list[int], images: int) -> Encoded:
        """Expand each image token to `image_tokens` copies, and truncate to the length limit."""
        image = self._tokenizer.convert_tokens_to_ids(IMAGE_TOKEN) if self._image_tokens else -1
        places = [place for place, token in enumerate(ids) if token == image]
        if len(places) != images:
            raise ValueError(f"a conversation has not one {IMAGE_TOKEN} for each image")
        for place in reversed(places):
            ids[place : place + 1] = [image] * self._image_tokens
            labels[place : place + 1] = [IGNORED] * self._image_tokens
        if len(ids) <= self._limit:
            return Encoded(ids, labels, images, False)
        end = next((n for n in range(int(self._limit), 0, -1) if labels[n - 1] != IGNORED), 0)
        if not end:
            raise ValueError(f"no answer within task.module.conversation_length={self._limit}")
        kept = ids[:end].count(image) // max(1, self._image_tokens)
        return Encoded(ids[:end], labels[:end], kept, True)


def _without(message: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in message.items() if key not in keys}


def _with_text_arguments(call: Mapping[str, Any]) -> Mapping[str, Any]:
    if isinstance(call.get("function"), Mapping):
        return {**call, "function": _with_text_arguments(call["function"])}
    if isinstance(call.get("arguments"), Mapping):
        return {**call, "arguments": json.dumps(call["arguments"], ensure_ascii=False)}
    return call


def _shared(text: str, other: str) -> int:
    """Return the length of the two texts' common prefix."""
    return bisect_left(range(len(text)), True, key=lambda n: not other.startswith(text[: n + 1]))


def _parts(message: Mapping[str, Any]) -> Messages:
    content = message.get("content") or ""
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def _as_text(part: Mapping[str, Any]) -> str:
    return IMAGE_TOKEN if part["type"] == "image" else part["text"]
