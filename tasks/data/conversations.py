"""Converts published conversation formats into the `messages` of transformers' chat templates."""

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

# Each has a `role`, and a list of parts as its `content`. One may have the conversation's `tools`.
Messages = list[dict[str, Any]]
# Columns with a list of turns: OpenAI's, ShareGPT's and LLaVA's, LMSYS's, the_cauldron's.
TURN_COLUMNS = ("messages", "conversations", "conversation", "texts")
PAIRS = (
    *(("prompt", "completion"), ("prompt", "response"), ("instruction", "output")),
    *(("instruction", "response"), ("question", "answer"), ("question", "response")),
)
_SYSTEM = ("system", "system_prompt")
_CONTEXT = ("input", "context")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
    "function_call": "assistant",
}
_TOOLS = ("tools", "functions")
BESIDE_TURNS = (*_SYSTEM, *_TOOLS)  # columns that belong to any conversation
REASONING = ("reasoning_content", "thinking", "reasoning")  # data and templates use any of these
_PASSED_ON = ("name", "tool_call_id", "tool_plan", *REASONING)
_MARK = re.compile(r"\n?<image>\n?")


def spellings(names: Collection[str]) -> dict[str, str]:
    """Map each column's name in lower case to its spelling. Of `text` and `Text`, `text` wins."""
    spelled = {name.strip().lower(): name for name in names}
    return {plain: plain if plain in names else name for plain, name in spelled.items()}


def in_lower_case(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the row with the names of its columns in lower case."""
    return {plain: row[name] for plain, name in spellings(row).items()}


def conversation_columns(names: Collection[str]) -> list[str]:
    """Return the columns that hold a conversation, as they are spelled; none if there is none."""
    spelled = spellings(names)
    layouts = (*((name,) for name in TURN_COLUMNS), *PAIRS)
    for required in layouts:
        if all(name in spelled for name in required):
            optional: tuple[str, ...] = BESIDE_TURNS
            if required in PAIRS:
                optional += (*_CONTEXT, *REASONING, "history")
            return [spelled[name] for name in (*required, *optional) if name in spelled]
    return []


def is_turns(cell: object) -> bool:
    """Return whether a cell is a list of turns, rather than of strings or numbers."""
    return isinstance(cell, list) and bool(cell) and isinstance(cell[0], Mapping)


def read_messages(row: Mapping[str, Any]) -> Messages:
    """Return the conversation of a row that has `conversation_columns`. Raises BadSample."""
    row = in_lower_case(row)
    columns = conversation_columns([name for name in row if row[name] is not None])
    if not columns:
        raise BadSample("empty")
    if columns[0] in TURN_COLUMNS:
        turns = _turns(row[columns[0]])
    elif is_turns(row[columns[0]]):
        turns = _turns(row[columns[0]]) + _turns(row[columns[1]])
    else:
        turns = _turns_of_pair(row, *columns[:2])
    messages = [message for turn in turns for message in _messages(in_lower_case(turn))]
    answers = (message for message in messages if message["role"] == "assistant")
    if not any(text_of(answer).strip() or answer.get("tool_calls") for answer in answers):
        raise BadSample("conversation without an answer")
    for role, what in (("user", "question"), ("assistant", "answer")):
        if any(message["role"] == role and _is_blank(message) for message in messages):
            raise BadSample(f"conversation with an empty {what}")
    if system := next(filter(None, map(row.get, _SYSTEM)), None):
        first = {"role": "system", "content": _parts(system)}
        if messages[0]["role"] != "system" or text_of(first).strip() not in text_of(messages[0]):
            messages.insert(0, first)
    if tools := _objects(row, _TOOLS):
        messages[0]["tools"] = tools
    return messages


def check_question(messages: Messages) -> None:
    """Raise BadSample unless some answer follows a turn of the user."""
    roles = [message["role"] for message in messages]
    if "user" not in roles or "assistant" not in roles[roles.index("user") :]:
        raise BadSample("conversation without a question")


def image_parts(messages: Messages) -> list[dict[str, Any]]:
    """Return the messages' image parts. A part that names its own file has the path in `image`."""
    return [part for message in messages for part in message["content"] if part["type"] == "image"]


def with_images(messages: Messages, count: int) -> Messages:
    """Give a conversation one part for each of its images: at its `<image>` marks, or else at the
    start of the first question. Raises BadSample where marks and images differ in number."""
    marked = [
        {**message, "content": list(_split_at_marks(message["content"]))} for message in messages
    ]
    marks = len(image_parts(marked))
    if not marks:
        first = next(message for message in marked if message["role"] != "system")
        if first["role"] != "user" and count:
            place = marked.index(first)
            first = {"role": "user", "content": []}
            marked.insert(place, first)
        first["content"][:0] = [{"type": "image"} for _ in range(count)]
    elif marks != count:
        raise BadSample("not as many images as <image> marks", f"{count} and {marks}")
    return marked


def captioned(caption: str) -> Messages:
    """Return a conversation in which the caption is the answer to one image."""
    return with_images([{"role": "assistant", "content": _parts(_MARK.sub(" ", caption))}], 1)


def text_of(message: Mapping[str, Any]) -> str:
    """Return the text of a message, without its images."""
    return "".join(part.get("text", "") for part in message["content"])


def _is_blank(message: dict[str, Any]) -> bool:
    has_more = any(map(message.get, ("tool_calls", *REASONING))) or image_parts([message])
    return not (has_more or text_of(message).strip())


def _turns_of_pair(row: Mapping[str, Any], question: str, answer: str) -> list[Any]:
    """Make turns of a question and its answer, after the earlier pairs in Alpaca's `history`."""
    history = _parsed(row.get("history"))
    if not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
        raise BadSample("its history is no list of [question, answer]")
    cells = (row.get(name) for name in (question, *_CONTEXT))
    asked = "\n\n".join(str(cell) for cell in cells if cell or cell == 0)
    reasoning = {name: row[name] for name in REASONING if isinstance(row.get(name), str)}
    return [
        *({"user": pair[0], "assistant": pair[1]} for pair in history),
        {"role": "user", "content": asked},
        {"role": "assistant", "content": row[answer], **reasoning},
    ]


def _from_json(cell: Any) -> Any:
    """Parse a string that holds JSON, and return anything else as it is."""
    if isinstance(cell, str):
        with suppress(ValueError, RecursionError):
            return json.loads(cell)
    return cell


def _parsed(cell: Any) -> list[Any]:
    """Return a cell as a list. Tables store the list, or each of its items, as JSON."""
    cell = _from_json(cell)
    if cell is None or (isinstance(cell, str) and not cell.strip()):
        return []
    return [_from_json(item) for item in cell] if isinstance(cell, list) else [cell]


def _objects(row: Mapping[str, Any], names: tuple[str, ...]) -> list[dict[str, Any]]:
    """Return the JSON objects in the first non-empty column among `names`. Raises BadSample."""
    for name in names:
        if objects := _parsed(row.get(name)):
            if not all(isinstance(item, dict) for item in objects):
                raise BadSample(f"`{name}` is no list of JSON objects")
            return objects
    return []


def _call(call: dict[str, Any]) -> dict[str, Any]:
    """Parse a tool call's arguments: templates take an object, but OpenAI's format has a string."""
    if isinstance(call.get("function"), dict):
        return call | {"function": _call(call["function"])}
    return call | {"arguments": _from_json(call["arguments"])} if "arguments" in call else call


def _turns(cell: Any) -> list[Any]:
    """Return a cell as a list of turns, in whichever way a table has stored it. Raises Unfit."""
    cell = _from_json(cell)
    if isinstance(cell, Mapping) and all(isinstance(column, list) for column in cell.values()):
        # `datasets` stores a Sequence of objects as an object of lists
        cell = [
            dict(zip(cell, values, strict=True)) for values in zip(*cell.values(), strict=False)
        ]
    if isinstance(cell, list) and all(isinstance(item, str) for item in cell):
        with suppress(ValueError, RecursionError):  # and turns of differing shapes as JSON
            cell = [json.loads(item) for item in cell]
    if not (isinstance(cell, list) and all(isinstance(turn, Mapping) for turn in cell)):
        raise Unfit("no conversation", "needed is a list of turns, as {role: ..., content: ...}")
    return cell


def _messages(turn: Mapping[str, Any]) -> Messages:
    """Convert a turn. One without a speaker, as `{user: ..., assistant: ...}`, gives several."""
    speaker = turn.get("role") or turn.get("from")
    if speaker is None:
        names = [name for name in ("user", "human", "assistant") if name in turn]
        if not names:
            raise Unfit("no conversation", f"a turn has {list(turn)}; needed: role, from or user")
        return [{"role": _ROLES[name], "content": _parts(turn[name])} for name in names]
    if (role := _ROLES.get(str(speaker).lower())) is None:
        raise BadSample("unknown speaker", f"{speaker!r}; allowed: {', '.join(_ROLES)}")
    content = next((turn[k] for k in ("content", "value", "text") if turn.get(k) is not None), None)
    more = {name: turn[name] for name in _PASSED_ON if turn.get(name)}
    if calls := _objects(turn, ("tool_calls", "function_call", "function_calls")):
        more["tool_calls"] = [_call(call) for call in calls]
    if tools := _objects(turn, _TOOLS):
        more["tools"] = tools
    return [{"role": role, "content": _parts(content), **more}]


def _parts(content: Any) -> list[dict[str, Any]]:
    """Convert a turn's content, a string or a list of typed parts, to text and image parts."""
    if isinstance(content, str | int | float):
        return [{"type": "text", "text": str(content)}]
    parts: list[dict[str, Any]] = []
    as_list = [] if content is None else [content]
    raw_parts = content if isinstance(content, list) else as_list
    for part in raw_parts:
        kind = part.get("type") if isinstance(part, Mapping) else None
        if kind == "text":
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
    """Yield the parts, with an image part in place of each `<image>` mark in a text."""
    for part in parts:
        # An image part counts as one mark. Its path is dropped, since the image is loaded by now.
        for index, text in enumerate(_MARK.split(part.get("text", "<image>"))):
            if index:
                yield {"type": "image"}
            if text:
                yield {"type": "text", "text": text}
