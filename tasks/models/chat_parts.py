"""Finds the parts of a conversation that a chat template does not print.

Templates trim, escape and reorder text, so a search for the text itself would mislead. Instead each
part gets a numbered mark, and the conversation is rendered once more.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dd_lightning.tasks.data.conversations import REASONING

Messages = Sequence[Mapping[str, Any]]
_MARK = "zqx{}xqz"  # letters and digits survive any escaping
_TAG = re.compile(r"(<[^<>\s]{1,40}>|\[/?[A-Z_]{1,40}\])")  # templates cut text at such tags
_TEXTS = {"system": "system prompt", "tool": "result of a tool", "user": "part of a question"}


def dropped_parts(messages: Messages, render: Callable[[Messages], str]) -> list[str]:
    """Name each kind of part that `render` leaves out, such as "reasoning".

    Raises:
        ValueError: it leaves out a whole question or answer.
    """
    marks = _Marks()
    text = render([marks.add_to(message, turn) for turn, message in enumerate(messages)])
    printed = {int(number) for number in re.findall(_MARK.format(r"(\d+)"), text.lower())}
    lost = [part for number, part in enumerate(marks.parts) if number not in printed]
    kept_turns = {turn for number, (turn, _) in enumerate(marks.parts) if number in printed}
    for turn, kind in lost:
        role = None if turn is None else messages[turn]["role"]
        if role in ("user", "assistant") and turn not in kept_turns:
            raise ValueError(
                f"the chat template prints nothing of a turn of the {role} ({kind}); give another "
                "one as task.module.chat_template"
            )
    return sorted({kind for _, kind in lost})


class _Marks:
    """Inserts numbered marks into messages, to find out which parts a template prints.

    `parts` has each mark's turn and kind. The turn is None for the list of tools.
    """

    def __init__(self) -> None:
        self.parts: list[tuple[int | None, str]] = []

    def add_to(self, message: Mapping[str, Any], turn: int) -> dict[str, Any]:
        marked = dict(message)
        content = message["content"]
        answer = "reasoning" if "</think>" in content else "part of an answer"
        marked["content"] = self._text(content, turn, _TEXTS.get(message["role"], answer))
        for names in (REASONING, ("tool_plan",)):
            if keys := [key for key in names if message.get(key)]:
                marked |= dict.fromkeys(keys, self._text(str(message[keys[0]]), turn, "reasoning"))
        if calls := message.get("tool_calls"):
            marked["tool_calls"] = [self._function(call, turn, "call of a tool") for call in calls]
        if tools := message.get("tools"):
            marked["tools"] = [self._function(tool, None, "list of tools") for tool in tools]
        return marked

    def _new(self, turn: int | None, kind: str) -> str:
        self.parts.append((turn, kind))
        return _MARK.format(len(self.parts) - 1)

    def _text(self, text: str, turn: int, kind: str) -> str:
        """Put marks around each piece between tags, to see which pieces the template prints."""
        pieces = _TAG.split(text)
        pieces[::2] = [
            self._new(turn, kind) + piece + self._new(turn, kind) if piece.strip() else piece
            for piece in pieces[::2]
        ]
        return "".join(pieces)

    def _function(self, function: Mapping[str, Any], turn: int | None, kind: str) -> dict[str, Any]:
        """Mark the name of a tool or of a call, and the arguments of a call."""
        if isinstance(inner := function.get("function"), Mapping):
            return {**function, "function": self._function(inner, turn, kind)}
        marked = {**function, "name": f"{function.get('name')}{self._new(turn, kind)}"}
        if (arguments := function.get("arguments")) and isinstance(arguments, Mapping):
            marked["arguments"] = {**arguments, "mark": self._new(turn, kind)}
        elif arguments and isinstance(arguments, str):
            marked["arguments"] = arguments + self._new(turn, kind)
        return marked
