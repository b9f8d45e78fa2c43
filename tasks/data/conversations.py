"""Conversations as they are published, as the `messages` of transformers' chat templates."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

from .records import (
    BadSample,
    Unfit,
)

Messages = list[dict[str, Any]]  # each has a `role`, and a list of parts as its `content`
# Columns with a list of turns: OpenAI's, ShareGPT's and LLaVA's, LMSYS's, the_cauldron's.
TURN_COLUMNS = ("messages", "conversations", "conversation", "texts")
PAIRS = (
    *(("prompt", "completion"), ("prompt", "response"), ("instruction", "output")),
    *(("instruction", "response"), ("question", "answer"), ("question", "response")),
)
_SYSTEM, _CONTEXT = ("system", "system_prompt"), ("input", "context")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
    "function_call": "assistant",
}
_PASSED_ON = ("name", "tool_calls", "tool_call_id", "reasoning_content")
_MARK = re.compile(r"\n?<image>\n?")


def conversation_columns(names: Collection[str]) -> list[str]:
    """The columns that hold a conversation; none where these have none."""
    for wanted in (*((name,) for name in TURN_COLUMNS), *PAIRS):
        if all(name in names for name in wanted):
            more = _SYSTEM + (_CONTEXT if wanted[1:] else ())
            return [*wanted, *(name for name in more if name in names)]
    return []


def is_turns(cell: object) -> bool:
    """Whether a cell is a list of turns, rather than of strings or numbers."""
    return isinstance(cell, list) and bool(cell) and isinstance(cell[0], Mapping)


def read_messages(row: Mapping[str, Any]) -> Messages:
    """The conversation of a row that has `conversation_columns`. Raises BadSample."""
    columns = conversation_columns([name for name in row if row[name] is not None])
    if not columns:
        raise BadSample("empty")
    if columns[0] in TURN_COLUMNS:
        turns = _turns(row[columns[0]])
    elif is_turns(row[columns[0]]):
        turns = _turns(row[columns[0]]) + _turns(row[columns[1]])
    else:
        asked = "\n\n".join(str(row[name]) for name in (columns[0], *_CONTEXT) if row.get(name))
        turns = [{"user": asked, "assistant": row[columns[1]]}]
    messages = [message for turn in turns for message in _messages(turn)]
    answers = (one for one in messages if one["role"] == "assistant")
    if not any(text_of(one).strip() or one.get("tool_calls") for one in answers):
        raise BadSample("conversation without an answer")
    system = next(filter(None, map(row.get, _SYSTEM)), None)
    if system and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": _parts(system)})
    return messages


def image_parts(messages: Messages) -> list[dict[str, Any]]:
    """The parts that stand for images; `image` is the path, where a part has its own."""
    return [part for one in messages for part in one["content"] if part["type"] == "image"]


def with_images(messages: Messages, count: int) -> Messages:
    """Give a conversation one part for each of its images: at its `<image>` marks, or else at the
    start of the first question. Raises BadSample where marks and images differ in number."""
    marked = [{**one, "content": list(_split_at_marks(one["content"]))} for one in messages]
    if not (marks := len(image_parts(marked))):
        first = next(one for one in marked if one["role"] != "system")
        if first["role"] != "user" and count:
            marked.insert(marked.index(first), first := {"role": "user", "content": []})
        first["content"][:0] = [{"type": "image"} for _ in range(count)]
    elif marks != count:
        raise BadSample("not as many images as <image> marks", f"{count} and {marks}")
    return marked


def captioned(caption: str) -> Messages:
    """An image with its caption, as a conversation."""
    return with_images([{"role": "assistant", "content": _parts(_MARK.sub(" ", caption))}], 1)


def text_of(message: Mapping[str, Any]) -> str:
    """The text of a message, without its images."""
    return "".join(part.get("text", "") for part in message["content"])


def _turns(cell: Any) -> list[Any]:
    if isinstance(cell, str):  # JSON within a table
        with suppress(ValueError, RecursionError):
            cell = json.loads(cell)
    if isinstance(cell, Mapping) and all(isinstance(one, list) for one in cell.values()):
        # `datasets` stores a Sequence of objects as an object of lists
        cell = [dict(zip(cell, one, strict=True)) for one in zip(*cell.values(), strict=False)]
    if isinstance(cell, list) and all(isinstance(one, str) for one in cell):
        with suppress(ValueError, RecursionError):  # and turns of differing shapes as JSON
            cell = [json.loads(one) for one in cell]
    if not (isinstance(cell, list) and all(isinstance(turn, Mapping) for turn in cell)):
        raise Unfit("no conversation", "needed is a list of turns, as {role: ..., content: ...}")
    return cell


def _messages(turn: Mapping[str, Any]) -> Messages:
    if (speaker := turn.get("role") or turn.get("from")) is None:
        if not (names := [name for name in ("user", "human", "assistant") if name in turn]):
            raise Unfit("no conversation", f"a turn has {list(turn)}; needed: role, from or user")
        return [{"role": _ROLES[name], "content": _parts(turn[name])} for name in names]
    if (role := _ROLES.get(str(speaker).lower())) is None:
        raise BadSample("unknown speaker", f"{speaker!r}; allowed: {', '.join(_ROLES)}")
    content = next((turn[k] for k in ("content", "value", "text") if turn.get(k) is not None), None)
    more = {name: turn[name] for name in _PASSED_ON if turn.get(name)}
    return [{"role": role, "content": _parts(content), **more}]


def _parts(content: Any) -> list[dict[str, Any]]:
    parts: list[dict[str, Any]] = []
    for part in content if isinstance(content, list) else [] if content is None else [content]:
        kind = part.get("type") if isinstance(part, Mapping) else None
        if isinstance(part, str | int | float) and part is content:
            parts.append({"type": "text", "text": str(part)})
        elif kind == "text":
            parts.append({"type": "text", "text": str(part.get("text") or "")})
        elif kind in ("image", "image_url"):
            image = next(filter(None, map(part.get, ("image", "path", "url", "image_url"))), None)
            parts.append({"type": "image", "image": image})
        else:
            raise BadSample(
                "a turn holds neither text nor an image", kind or type(content).__name__
            )
    return parts


def _split_at_marks(parts: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for part in parts:
        for index, text in enumerate(_MARK.split(part.get("text", "<image>"))):
            if index:
                yield {"type": "image"}
            if text:
                yield {"type": "text", "text": text}
