"""Keeps passwords, tokens and signatures out of everything that a run records or prints.

A secret is recognized in three ways: by its place (the login or query of a URL, lines of shell), by
its name (`HF_TOKEN=...`, `--password ...`), and by its value, once that was seen in such a place in
the settings or the environment. Records call `mask`, and each process calls `mask_output`.

Nothing is guessed about a script's arguments: all but numbers and switches are masked.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TextIO
from urllib.parse import unquote

MASK = "<masked>"
# Settings that are masked whole, because any part of them may be a secret.
OPAQUE_SETTINGS = ("setup", "headers", "cookies", "env_vars", "export")
PIPE = "pipe:"  # begins a source of data that is a shell command

_SERVICE = (  # words that make a token or a key a login
    r"(api|access|secret|private|account|o?auth|bearer|refresh|session|license|encryption|signing"
    r"|hf|hub|huggingface|wandb|comet|neptune|mlflow|openai|anthropic|aws|gh|github|gitlab|slack)"
)
_SECRET_NAME = re.compile(
    r"((secret|pass_?(word|wd|phrase)|credential)s?|authorization|cookie|sshpass"
    rf"|(api|access|secret|private|account)_?key(s|_id)?|(^|_){_SERVICE}_?(token|key)s?"
    r"|connection_string|(^|_)(auth|pwd)|_pw)$|^(secret|password)_(?!file|path)"
)
# Training uses these words too, as in n_token and forward_pass. Under them the value decides.
_AMBIGUOUS_NAME = re.compile(r"(token|signature|(^|_)(pass|pat|sas))$")
_TRAINING_NAME = re.compile(
    r"(^|_)((bos|eos|eot|pad|unk|sep|cls|mask|image|start|end|stop|per)_token"
    r"|(forward|backward|fwd|bwd|first|second|per)_pass)$"
)
# Values that are harmless under an ambiguous name: 0.3ms; 512 or <eos>; a plain word.
_MEASURE = re.compile(r"[+-]?(\d{0,9}\.\d+(e[+-]?\d+)?|\de[+-]?\d\d?)([mµn]?s|%)?")
_TOKEN_OR_COUNT = re.compile(r"-?\d{1,9}|<[^\s<>]{1,30}>|\[[A-Z_]{1,12}\]|\W{1,4}")
_SHORT_WORD = re.compile(r"[a-z_]{1,10}")
# A key has eight characters or more, with a capital, a digit, or 16 small letters in a row.
_KEY = re.compile(r"(?=.*[A-Z\d]|[a-z]{16})\w[\w+/=-]{7,}")
# Switches, references to variables, and the placeholders in our own advice.
_NO_SECRET = re.compile(r"(?i:|true|false|null|none|anon)|\d{1,3}|\.\.\.|\$(\{.*\}|[A-Z_]+)|<\w+>")
_QUOTED = r"""'(?:\\.|[^'\\])*'|"(?![,}\]])(?:\\.|[^"\\])*\""""
_WORD = rf"""(?P<value>{_QUOTED}|(?:\\\\ |\\.|[^\s'"\\])+)"""
# Each finds a name, and the place at which its value begins.
_NAME_FORMS = re.compile(
    r"""(?<![\w.-])(?:
        ([\w.-]+)\\*=                                   # HF_TOKEN=x, --token=x, launcher.setup=x
      | (--[\w.-]+)[ ]+(?!['"]?--)                      # --token x
      | (?<=['"])([\w.-]+)['"]:[ ]?(?=['"])             # {'token': 'x'}
      | (?:(?<=[{,])|(?<=,[ ]))([\w.-]+):[ ]?           # {token: x}
      | ((?i:authorization|cookie|\w+-[\w-]+)):[ ]?(?i:(?:bearer|basic|token)[ ])?  # HTTP headers
    )""",
    re.VERBOSE,
)
_VALUE = re.compile(_WORD)
_ANY_KEY = "0123456789abcdef="  # a value that counts as a secret under any name for one
_LOGIN = re.compile(
    r"""(?<=://)(?!\[|(?-i:USER:PASSWORD@|HOST:PORT))(?:
        [^\s/:"]*:[^\s/"]*                              # USER:PASSWORD
      | [^\s/:@"\\]*:(?!\d+[/,'])[^\s@"\\]{1,200}       # the same with a slash, but no port
      | (?:(?<=http://)|(?<=https://))[^\s/"\\]+        # a token in place of the user
    )(?=@)""",
    re.VERBOSE | re.IGNORECASE,
)
# A whole value may be a URL without a scheme, or have a password with spaces and quotes.
_LOGIN_OF_VALUE = re.compile(
    r"^([\w+:]+://|(?!pipe:)(?=\S+@[\w.-]+:\d+/?$))([^\s/:\[]*:(?!\d+\s)[^/]*"
    r"|(?<=/)[^\s/:\[]*:(?!\d+\b)[^@]*)(?=@)"
)
# A question mark that is followed by neither a parameter nor a long word belongs to a glob.
_QUERY = re.compile(
    r"""(://[^\s?"]{1,2000}+\?)(?=[^\s/=]{1,200}=|\w{16})([^\s'"]*[^\s'"\\,.:;)\]}])"""
)
# Services begin their tokens with a prefix, so these are found under any name.
_KNOWN_FORMAT = re.compile(
    r"""\b(?:
        (?:hf_|gh[oprsu]_|sk-|gsk_|xai-|AKIA|ASIA)(?=[a-z]*[A-Z\d])[A-Za-z\d]{16,}
      | (?:sk-(?:proj|svcacct|admin|ant|or)-|github_pat_|wandb_v1_|hf_oauth_|glpat-|xox[abprs]-
          |nvapi-|tskey-|dckr_pat_|pypi-AgE|AIza|ya29\.)[\w-]{16,}(?:\.[\w-]+)*
      | eyJ[\w-]{10,2000}\.eyJ[\w-]+\.[\w-]+            # a JSON Web Token
    )""",
    re.VERBOSE,
)
# A word of a shell command with 16 letters or digits in a row, which is no part of a path.
_RANDOM_WORD = re.compile(r"(?<![\w./-])(?=[\w-]*[A-Z\d])(?=[\w-]*[A-Za-z\d]{16})[\w-]+(?![\w./-])")
_PUBLIC_WORD = re.compile(  # of a shell command: a URL, a path, a data file or a common verb
    r"""['"]?(\w+://\S+|[~./][a-z\d_./-]+|[\w./{},*-]+(\.(tar|t?gz|zst|jsonl?|txt|sh)|/activate)"""
    r"""|activate|install|load|login)['"]?"""
)

ARGUMENTS = "arguments"  # the last part of the name of a script's arguments
_NUMBER = re.compile(
    r"(?ai)[-+]?(\d[\d_]{0,15}(\.\d{0,20})?|\.\d{1,20})(e[-+]?\d{1,3})?|true|false"
)
_NAME_PART = r"(?:(?:[a-z]{1,24}(?:[A-Z][a-z]{2,15}){0,3}|[A-Z]{1,8})\d{0,3}|\d{1,3})"
_NAME = rf"{_NAME_PART}(?:[_./-]{_NAME_PART}){{0,12}}"  # of words, as in model.init_args.lr
_SWITCH = re.compile(rf"--({_NAME})?|-[A-Za-z]?")
_NAMED = re.compile(rf"((?:--|[+~]*){_NAME}=(?=[^=])|-[A-Za-z]=?)(.*)", re.DOTALL)  # -kVALUE too
# A script's arguments inside one of Hydra's overrides, and the words of that list.
_ITEM = r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|(?:\\.|[^\s,\[\]'"\\])+"""
_IN_TEXT = rf"(\b{ARGUMENTS}\s*[:=]\s*)(\[(?:{_ITEM}|[\s,])*+\])"
_LISTED = re.compile(rf"(\A[+~]*[\w.-]*\b{ARGUMENTS}(?:\.\d+)?=)(.*)|{_IN_TEXT}", re.DOTALL)

_seen: tuple[str, ...] = ()  # the values of known secrets, longest first
_arguments: tuple[str, ...] = ()  # the same for masked arguments of a script


def mask(value: Any, name: str = "") -> Any:
    """Return a copy of settings or other plain values in which every secret is replaced.

    The secrets are remembered, so that `mask_text` also finds them out of their context.

    Args:
        name: the setting that has this value.
    """
    if isinstance(value, Mapping):
        masked: Any = {key: mask(inner, str(key)) for key, inner in value.items()}
        if value.get("script") == "-m" and isinstance(masked.get(ARGUMENTS), list):
            masked[ARGUMENTS][:1] = value[ARGUMENTS][:1]  # the module is the program
        return dict.fromkeys(masked, MASK) if _is_secret(name, str(value)) else masked
    if isinstance(value, list | tuple):
        if _plain_name(name) == ARGUMENTS:
            return mask_arguments(value)
        return [mask(item, name) for item in value]
    if isinstance(value, str):
        if _plain_name(name) == ARGUMENTS:
            return _mask_listed(value)
        return _mask_value(_LISTED.sub(_mask_override, value), name)
    return MASK if isinstance(value, int) and _is_secret(name, str(value)) else value


def mask_arguments(words: Iterable[Any]) -> list[Any]:
    """Return a script's arguments with only their plain numbers, switches and names left.

    The others are remembered, so that `mask_text` finds them in the script's errors.
    """
    masked = []
    switch = ""
    for word in words:
        text = str(word)
        if _SWITCH.fullmatch(text):
            switch = text
            masked.append(word)
            continue
        named = _NAMED.fullmatch(text)
        name, value = named.groups() if named else ("", text)
        is_harmless = _mask_value(value, name.rstrip("=") or switch) == value
        if is_harmless and _NUMBER.fullmatch(value):
            masked.append(word)
        else:
            _remember_argument(value)
            masked.append(name + MASK)
        switch = ""
    return masked


def _mask_override(found: re.Match[str]) -> str:
    name, listed = (part for part in found.groups() if part is not None)
    return name + _mask_listed(listed)


def _mask_listed(listed: str) -> str:
    """Mask arguments that are written in Hydra's grammar, as in `[--lr,0.1],[--lr,'0.2']`."""
    items = re.findall(_ITEM, listed, re.DOTALL)
    words = [item[1:-1] if item[0] in "'\"" else item for item in items]
    pairs = zip(items, words, mask_arguments(words), strict=True)
    shown = (item if masked == word else f"'{masked}'" for item, word, masked in pairs)
    return re.sub(_ITEM, lambda _: next(shown), listed, flags=re.DOTALL)


def _remember_argument(value: str) -> None:
    """Remember it whole and by its parts, since an error may quote only a URL's path."""
    global _arguments
    parts = {value, *re.findall(r"[\w-]+", value)}
    new = set(filter(_is_worth_remembering, parts))
    _arguments = tuple(sorted({*_arguments, *new}, key=len, reverse=True))


def mask_text(text: str) -> str:
    """Return a message for a record, without secrets and without a script's known arguments."""
    for argument in _arguments:
        text = text.replace(argument, MASK)
    return _without_secrets(text)


def _without_secrets(text: str) -> str:
    if ARGUMENTS in text:  # Hydra prints the overrides of a sweep's jobs
        text = re.sub(_IN_TEXT, _mask_override, text, flags=re.DOTALL)
    return _replace(text, lambda secret: MASK)


def mask_command(command: str) -> str:
    """Return a shell command of which only the program and the names of files are readable."""
    program, *words = command.split() or [""]
    words = [word if _PUBLIC_WORD.fullmatch(word) else MASK for word in words]
    kept = " ".join([re.sub("=.*", f"={MASK}", program), *words])
    return mask_text(re.sub(f"( {MASK})+", f" {MASK}", kept))


def mask_output(settings: Any = None) -> None:
    """From now on, mask all that Python prints in this process, also logs and tracebacks.

    Call it before logging is set up, and again with the run's settings once they are read.
    """
    for name, value in os.environ.items():
        mask(value, name)
    mask(settings)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and not isinstance(stream, _MaskedStream):
            setattr(sys, name, _MaskedStream(stream))


def bare_url(url: str) -> str:
    """Return a URL without its login and query: the same name for everybody who reads that file."""
    url = _LOGIN.sub(MASK, _LOGIN_OF_VALUE.sub(rf"\1{MASK}", url)).replace(f"{MASK}@", "")
    return _QUERY.sub(lambda found: found[1].removesuffix("?"), url)


def is_record_of(recorded: Any, values: Any) -> bool:
    """Return whether recorded settings equal `values` wherever they are not masked."""
    if isinstance(recorded, dict) and isinstance(values, dict):
        same_keys = recorded.keys() == values.keys()
        return same_keys and all(is_record_of(recorded[key], values[key]) for key in values)
    if isinstance(recorded, list) and isinstance(values, list):
        return len(recorded) == len(values) and all(map(is_record_of, recorded, values))
    return recorded == values or (isinstance(recorded, str) and MASK in recorded)


class _MaskedStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(_without_secrets(text))  # an argument may name the run's folder
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_stream"), name)


def _plain_name(name: str) -> str:
    """Return the last part of a name in snake_case."""
    last = name.rpartition(".")[2].lstrip("+~-")
    return re.sub(r"-|(?<=[a-z\d])(?=[A-Z])", "_", last).lower()


def _is_secret(name: str, value: str) -> bool:
    """Return whether a setting, variable or flag of this name holds a secret."""
    plain = _plain_name(name)
    is_variable = name.isupper()
    if _NO_SECRET.fullmatch(value) or _TRAINING_NAME.search(plain):
        return False
    if plain in ("u", "user", "login"):
        return ":" in value
    if plain == "export":  # Slurm's option has values only as NAME=VALUE
        return "=" in value
    if plain in OPAQUE_SETTINGS:
        return True
    if _SECRET_NAME.search(plain):
        return not (plain == "pwd" and value.startswith("/"))  # the working directory
    if re.search(r"(^|_)keys?$", plain):  # most keys name a column, a metric or a file
        return bool(_KEY.fullmatch(value)) and (is_variable or _looks_random(value))
    if plain.endswith("token") and _TOKEN_OR_COUNT.fullmatch(value):
        return False
    if plain.endswith("_token") and not is_variable and _SHORT_WORD.fullmatch(value):
        return False
    return bool(_AMBIGUOUS_NAME.search(plain)) and not _MEASURE.fullmatch(value)


def _looks_random(value: str) -> bool:
    """Return whether a value has a stretch of letters and digits that does not read as words."""
    for stretch in re.findall(r"[A-Za-z\d]{8,}", value):
        lengths = list(map(len, re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+", stretch)))
        has_short_pieces = len(stretch) <= 3 * len(lengths)  # as in aB3x9Qz, unlike valLossMean
        if has_short_pieces or max(lengths) >= 16:
            return True
    return re.search(r"(?i)[\da-f]{12}|[a-z\d]{24}", value) is not None


def _mask_value(value: str, name: str, may_be_setting: bool = True) -> str:
    """Mask one whole value. Unlike in running text, it is known where a secret in it ends."""
    if _is_secret(name, value):
        if _plain_name(name) not in OPAQUE_SETTINGS:
            return _remember(value)
        _remember_shell(value)
        return MASK
    setting = re.fullmatch(r"""([+~]*[\w.-]+)=(['"]?)(.*)\2""", value, re.DOTALL)
    if setting and may_be_setting:
        key, quote, given = setting.groups()
        return _without_secrets(
            f"{key}={quote}{_mask_value(given, key, may_be_setting=False)}{quote}"
        )
    if value.startswith(PIPE) or _plain_name(name) == "ssh_command":
        _remember_shell(value)
        value = mask_command(value)
    value = _LOGIN_OF_VALUE.sub(lambda found: found[1] + _remember(found[2]), value)
    return _replace(value, _remember)


def _replace(text: str, hide: Callable[[str], str]) -> str:
    """Replace each secret in running text by `hide(secret)`."""
    for secret in _seen:
        text = text.replace(secret, MASK)
    if "://" in text:
        text = _LOGIN.sub(lambda found: hide(found[0]), text)
        text = _QUERY.sub(lambda found: found[1] + hide(found[2]), text)
    pieces = []
    end = 0
    for form in _NAME_FORMS.finditer(text):
        name = "".join(form.groups(""))
        is_inside_last_secret = form.start() < end
        if is_inside_last_secret or not _is_secret(name, _ANY_KEY):
            continue
        found = _VALUE.match(text, form.end())
        if found:
            is_quoted = found[0][0] in "'\""
            value = found[0][1:-1] if is_quoted else found[0].rstrip(",;)]}`")
            if _is_secret(name, value):
                start = found.start() + 1 if is_quoted else found.start()
                pieces += [text[end:start], hide(value)]
                end = start + len(value)
    return _KNOWN_FORMAT.sub(lambda found: hide(found[0]), "".join([*pieces, text[end:]]))


def _remember_shell(lines: str) -> None:
    """Remember those words of shell commands that look like secrets."""
    logins = re.findall(rf"(?:\s-u|--user|sshpass -p|\blogin\b.* -p)[ =]?{_WORD}", lines)
    for secret in (*logins, *_RANDOM_WORD.findall(_replace(lines, _remember))):
        _remember(secret.strip("'\""))


def _is_worth_remembering(part: str) -> bool:
    is_word_or_number = re.fullmatch(r"[a-z_]+|[\d.]+", part)
    least_length = 14 if is_word_or_number else 7
    if len(part) < least_length or part in _seen or MASK in part:
        return False
    return not os.path.exists(part)


def _remember(secret: str) -> str:
    """Remember a secret, with the password of a login and the signature of a query; return MASK.

    Ordinary words, numbers and paths are not remembered: they also stand in harmless places.
    """
    global _seen
    parts = {secret, secret.partition(":")[2], *re.findall(r"=([^&]{20,})", secret)}
    new = set(filter(_is_worth_remembering, {*parts, *map(unquote, parts)}))
    if new:
        _seen = tuple(sorted({*_seen, *new}, key=len, reverse=True))
    return MASK
