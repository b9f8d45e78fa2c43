"""Conversations as token ids and labels, by a chat template. Only the answers have labels."""

from __future__ import annotations

import math
import re
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from dd_lightning.errors import SettingError

from . import hub
from .head_loss import IGNORED

Messages = Sequence[Mapping[str, Any]]
IMAGE_TOKEN = "<image>"
# for a model that has no template
PLAIN_TEMPLATE = (
    "{% for message in messages %}"
    "{{ message.role | capitalize }}: {{ message.content }}"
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
_STAND_IN = {"role": "assistant", "content": "\U0010fffd"}  # a character for private use


class Encoded(NamedTuple):
    """A conversation, not padded. Labels are not shifted. `images` counts those that were kept."""

    ids: list[int]
    labels: list[int]
    images: int
    was_cut: bool


def chat_template_of(tokenizer: Any, file: str | None) -> str:
    """The template in `file`, else the tokenizer's, else a plain one. Raises SettingError."""
    if file is not None:
        from jinja2 import TemplateError

        with hub.loading("chat_template", file, "null, or a Jinja file that prints the messages"):
            template = Path(hub.located(file)).read_text(encoding="utf-8-sig")
            try:
                ConversationEncoder(tokenizer, template).stop_token()
            except TemplateError as error:
                raise ValueError(error) from error
        return template
    if tokenizer.chat_template:
        return tokenizer.get_chat_template()
    has_beginning = tokenizer.encode("a")[:1] == [tokenizer.bos_token_id]
    return "{{ bos_token }}" * has_beginning + PLAIN_TEMPLATE


class ConversationEncoder:
    """Turns messages into the ids that `apply_chat_template` gives, with labels; picklable.

    An answer is found as the text that changes when another one stands in for it, so the template
    needs no marks, and may print earlier turns differently from the last. The special token that
    follows an answer belongs to it: the model learns to stop.

    Args:
        image_tokens: tokens of one image; 0: the model takes no images.
        limit: a longer conversation is cut after its last label within so many tokens.
    """

    def __init__(
        self, tokenizer: Any, template: str, image_tokens: int = 0, limit: float = math.inf
    ) -> None:
        self._tokenizer, self.template = tokenizer, template
        self._image_tokens, self._limit = image_tokens, limit

    def __call__(self, messages: Messages) -> Encoded:
        """Raises ValueError if this conversation does not suit the template or the model."""
        from jinja2 import TemplateError

        parts = [_parts(message) for message in messages]
        images = sum(part["type"] == "image" for own in parts for part in own)
        if images and not self._image_tokens:
            raise ValueError("a conversation has an image, which needs task=vlm")
        joined = [
            {**message, "content": "".join(map(_as_text, own))}
            for message, own in zip(messages, parts, strict=True)
        ]
        try:
            ids, labels = self._labelled(joined)
        except (TemplateError, TypeError) as error:
            raise ValueError(f"the chat template refuses a conversation: {error}") from error
        return self._with_images(ids, labels, images)

    def stop_token(self) -> int | None:
        """The special token that ends an answer, if the template has one."""
        text = self._render([{"role": "user", "content": "?"}, _STAND_IN])
        _, answer, rest = text.partition(_STAND_IN["content"])
        if not answer:
            raise ValueError("the chat template does not print the answers")
        found = self._special.match(rest)
        return self._tokenizer.convert_tokens_to_ids(found[1]) if found else None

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
        tokens = [
            one.content for one in self._tokenizer.added_tokens_decoder.values() if one.special
        ]
        tokens = sorted([*tokens, self._tokenizer.eos_token], key=len, reverse=True)
        return re.compile(rf"\s*({'|'.join(map(re.escape, tokens))})")

    def _render(self, messages: Messages, prompts: bool = False) -> str:
        return self._tokenizer.apply_chat_template(
            messages, chat_template=self.template, tokenize=False, add_generation_prompt=prompts
        )

    def _labelled(self, messages: Messages) -> tuple[list[int], list[int]]:
        if not getattr(self._tokenizer, "is_fast", False):
            raise SettingError(
                "the data has conversations, but the tokenizer does not tell where its tokens are "
                "in the text; allowed as task.module.tokenizer: one with a tokenizer.json."
            )
        text = self._render(messages)
        tokens = self._tokenizer(
            text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        ids, offsets = list(tokens["input_ids"]), tokens["offset_mapping"]
        labels, last = [IGNORED] * len(ids), 0
        for turn, message in enumerate(messages):
            if message["role"] == "assistant" and last < self._limit:
                start, end = self._answer(messages, turn, text)
                first = bisect_right(offsets, start, key=lambda span: span[1])
                last = bisect_left(offsets, end, key=lambda span: span[0])
                labels[first:last] = ids[first:last]
        return ids, labels

    def _answer(self, messages: Messages, turn: int, text: str) -> tuple[int, int]:
        """Where the answer of a turn begins and ends in the text of all."""
        other = self._render([*messages[:turn], _STAND_IN, *messages[turn + 1 :]])
        if other == text:
            raise ValueError("the chat template does not print an answer")
        start = _shared(text, other)
        end = len(text) - _shared(text[start:][::-1], other[start:][::-1])
        if turn and text.startswith(prompt := self._render(messages[:turn], prompts=True)):
            start = min(start, len(prompt))  # all that `generate` has to write
        stop = self._special.match(text, end)
        return start, stop.end() if stop else end

    def _with_images(self, ids: list[int], labels: list[int], images: int) -> Encoded:
        """Repeat each image's token, and cut to the limit."""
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


def _shared(text: str, other: str) -> int:
    """The length of the beginning that both have."""
    return bisect_left(range(len(text)), True, key=lambda n: not other.startswith(text[: n + 1]))


def _parts(message: Mapping[str, Any]) -> Messages:
    content = message.get("content") or ""
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def _as_text(part: Mapping[str, Any]) -> str:
    return IMAGE_TOKEN if part["type"] == "image" else part["text"]
