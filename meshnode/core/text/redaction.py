"""Redacts secrets in diagnostics: errors, tracebacks, logs and settings. Inputs and outputs of programs are left alone.

A secret is recognized in three ways:

    by value     `register_secret` was called with it, or it is in an environment variable that is named like a secret
    by pattern   credentials in a URL or a header, private keys, and the key formats of common vendors
    by name      the field or option that holds it is called `password`, `api_key`, …

Only the host that owns a secret knows its value, so redact where the text originates, and before truncating it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote, quote_plus, unquote

from channels.text import MESSAGE_CHARACTERS, message_of, readable

HIDDEN = "[hidden]"
MAX_SECRET_BYTES = 16_384

_SECRET_NAME = re.compile(
    r"(?i)(^|[_.-])(token|secret|password|passwd|passphrase|api[_-]?key|private_?key|authorization)s?$"
)
_PASSWORD_VARIABLE = re.compile(r"(?i)(secret|password|passwd|passphrase|_pass|_pwd|api_?key)(_?\d+)?$")
_KEY_VARIABLE = re.compile(r"(?i)(keys?|token|credentials?|_pat|_auth|authorization)(_?\d+)?$")
_QUALIFIED_VARIABLE = re.compile(r"(?i)(^|_)(api_?key|key|token|secret|password)_(?!.*(file|path|dir|url|id|name)$)")
_HARMLESS_VARIABLE = re.compile(r"(?i)(^|_)((sort|partition|primary|cache|public)_keys?|(bos|eos|pad|stop)_token)$")
_IDENTIFIER = re.compile(r"[a-z_]{1,15}")
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*")
# `--name value` or `name=value` inside a string. The value is in a lookahead, because it may hold further options.
_NAMED_VALUE = re.compile(
    r"""(?<![\w.-])(--?[A-Za-z][\w.-]{0,63}[ =]|[A-Za-z_][\w.-]{0,63}=)(?=(?:'([^']+)|"([^"]+)|([^\s'"]+)))"""
)
# The next option, a shell variable, a placeholder, or the name of a variable.
_NOT_A_VALUE = re.compile(r"-[-a-z].*|\$[({].*|\$[A-Z_][A-Z\d_]*|[<\[{].*[>\]}]|[A-Z][A-Z\d]*(_[A-Z\d]+)+")
# Any other shell variable, or a path. A password may look like these.
_NOT_A_SECRET = re.compile(r"\$\w.*|[.~]*/[\w./-]*|[\w./-]+\.(jsonl?|csv|txt|pem|key|env|toml|ya?ml|py)")

# In each pattern the last group that matched is the secret.
_URL_CREDENTIALS = re.compile(
    r"""(?ix) ://([^/\s:@"]*:[^/\s"]+|[\w-]{20,})@
    | [?&](?:[\w-]{0,24}(?:password|secret|signature|(?:api|access|subscription)[_-]?key|(?:access|auth|api)[_-]?token)
            |sig|pwd)=([^&\s"'\\<>]+)
    | [?&](?:key|token|auth|appid)=((?=[^&\s]{0,64}\d)[^&\s"'\\<>]{12,}|[^&\s"'\\<>]{20,})"""
)
_HEADER_CREDENTIALS = re.compile(
    r"""(?ix) authorization["']?[:=,]\ ?b?["']?(?:bearer|basic|token)\ ([\w.~+/=-]{6,})
    | \bbearer\ ((?=[\w.~+/=-]{0,64}(?:\d|[._]\w))[\w.~+/=-]{8,}|[\w.~+/=-]{20,})
    | (?:api[_-]?key|password|client_secret|access_token)["']?\ ?[:=]\ ?["']?((?=[\w~+/-]{0,64}\d)[\w~+/=-]{8,})"""
)
#: The API key formats of common vendors. Each starts with a literal, which makes a search for it fast.
VENDOR_KEY_PATTERNS = (
    r"sk-(?:(?=[\w-]{0,64}[\dA-Z])[\w-]{8,}|[\w-]{24,})",
    r"A(?:Iza[\w-]{30,}|[KS]IA[A-Z\d]{16}\b)",
    r"g(?:(?:sk|h[pousr])_[A-Za-z\d]{24,}|(?:ithub_pat_|lpat-)[\w-]{20,})",
    r"x(?:ai-[A-Za-z\d]{24,}|ox[abps]-[\w-]{20,})",
    *(rf"{prefix}[A-Za-z\d]{{24,}}" for prefix in ("hf_", "sk_live_", "rk_live_")),
    r"eyJ[\w-]{8,}\.eyJ[\w-]{8,}\.[\w-]+",
)
_KEY_FORMATS = re.compile(
    rf"(?<![\w-])({'|'.join(VENDOR_KEY_PATTERNS)})"
    r"|-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----([A-Za-z\d+/=\s\\]{32,})"
)


class Redaction:
    """Redacts the given secret values, and anything that matches a pattern."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        self._forms = sorted({form for secret in secrets for form in encodings_of(secret)}, key=len, reverse=True)

    def value(self, name: str, value: Any) -> Any:
        """Redact a named value for display, recursively. Objects become strings."""
        if _SECRET_NAME.search(name) and value is not None:
            # `prompt_tokens: 812` is a count.
            return value if isinstance(value, int) and name.endswith("tokens") else HIDDEN
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, Mapping):
            return {key: self.value(str(key), inner) for key, inner in value.items()}
        if isinstance(value, list | tuple | set | frozenset):
            return [self.value("", inner) for inner in value]
        return value if value is None or isinstance(value, int | float) else self.text(str(value))

    def data(self, value: Any) -> Any:
        """Redact the strings and bytes in plain data, preserving its structure and types."""
        if isinstance(value, str):
            return self._redact(value)
        if isinstance(value, bytes):
            return self._redact(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        if isinstance(value, dict):
            return {self.data(key): self.data(inner) for key, inner in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(self.data, value))
        return value

    def text(self, text: str) -> str:
        """Redact a string by value and by pattern. The result can be encoded as UTF-8."""
        return readable(self._redact(text))

    def known_values(self, text: str) -> str:
        """Redact a string by value only."""
        for form in self._forms:
            if form not in text:
                continue
            if _IDENTIFIER.fullmatch(form):  # the password "postgres" must not change "postgresql"
                text = re.sub(rf"(?<![a-z]){form}(?![a-z])", HIDDEN, text)
            else:
                text = text.replace(form, HIDDEN)
        return text

    def _redact(self, text: str) -> str:
        text = self.known_values(text)
        for pattern in (_URL_CREDENTIALS, _HEADER_CREDENTIALS, _KEY_FORMATS):
            text = pattern.sub(_hide_group, text)
        return text


# Never shrinks: a key that was rotated here may still be valid at its vendor.
_registered: set[str] = set()
_cached: tuple[dict[Any, Any], int, Redaction] = ({}, 0, Redaction())


def register_secret(*secrets: object) -> None:
    """Redact these strings in this process from now on. None and short placeholders such as "EMPTY" are ignored."""
    _registered.update([secret for secret in secrets if isinstance(secret, str) and _is_long_enough(secret)])


def registered_secrets() -> list[str]:
    """The registered values, for this node's worker processes."""
    return sorted(_registered)


def current_redaction() -> Redaction:
    """The redaction for this process. It follows changes to the environment, such as an app's `load_dotenv()`."""
    global _cached
    raw = getattr(os.environ, "_data", os.environ)  # comparing this avoids decoding every variable on every call
    environment, count, redaction = _cached
    if count != len(_registered) or environment != raw:
        environment, registered = dict(raw), registered_secrets()
        decoded = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
        redaction = Redaction([*registered, *secrets_of(decoded)])
        _cached = environment, len(registered), redaction
    return redaction


def hide_secrets(values: Mapping[str, Any]) -> dict[str, Any]:
    """A redacted copy of named values, for display."""
    redaction = current_redaction()
    return {name: redaction.value(name, value) for name, value in values.items()}


def hide_in_text(text: str) -> str:
    """A redacted copy of a string."""
    return current_redaction().text(text)


def hide_in_arguments(words: Sequence[str], secrets: Iterable[str] = ()) -> list[str]:
    """A redacted copy of a command's arguments, each of which may be a command line. secrets: further values."""
    given = Redaction(secrets)
    shown = list(words)
    for at, start, end in reversed(_option_secrets(words)):
        shown[at] = shown[at][:start] + HIDDEN + shown[at][end:]
    return [hide_in_text(given.known_values(word)) for word in shown]


def secrets_in_arguments(words: Sequence[str]) -> list[str]:
    """The secrets in a command's arguments that any host recognizes: by an option's name, or by pattern."""
    found = [words[at][start:end] for at, start, end in _option_secrets(words)]
    for word in words:
        found += url_secrets(word)
        for pattern in (_HEADER_CREDENTIALS, _KEY_FORMATS):
            found += [match[match.lastindex or 0] for match in pattern.finditer(word)]
    return [secret for secret in dict.fromkeys(found) if _is_long_enough(secret)]


def redacted_message(error: BaseException, limit: int = MESSAGE_CHARACTERS) -> str:
    """An exception's message, redacted and then truncated, so that no prefix of a secret is left. Never raises."""
    text = hide_in_text(message_of(error, limit + MAX_SECRET_BYTES))
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def secrets_of(environment: Mapping[str, str]) -> list[str]:
    """Return the secrets in an environment: variables such as LM_KEY, URL passwords, and …_KEY_FILE contents."""
    found = [secret for name, value in environment.items() for secret in _in_variable(name, value.strip())]
    found += [read_secret(path) for path in secret_files_of(environment)]
    return [secret for secret in dict.fromkeys(found) if _is_long_enough(secret)]


def secret_files_of(environment: Mapping[str, str]) -> list[str]:
    """The files that variables such as SEARCH_KEY_FILE or GOOGLE_APPLICATION_CREDENTIALS point to."""
    return [
        value
        for name, value in environment.items()
        if _is_secret_variable(name.removesuffix("_FILE").removesuffix("_PATH")) and os.path.isfile(value)
    ]


def read_secret(path: str | os.PathLike[str]) -> str:
    """The stripped content of a key file; empty if it is not a readable, regular text file."""
    try:
        if not os.path.isfile(path):  # reading a pipe would block, or consume the key
            return ""
        with open(path, encoding="utf-8-sig") as file:
            return file.read(MAX_SECRET_BYTES).strip()
    except OSError, ValueError:
        return ""


def url_secrets(text: str) -> list[str]:
    """The passwords and keys in the URLs of a string, as written and percent-decoded."""
    found = []
    for match in _URL_CREDENTIALS.finditer(text):
        secret = match[1].split(":", 1)[-1] if match[1] else match[match.lastindex or 0]
        found += [secret, unquote(secret)]
    return found


def looks_generated(value: str) -> bool:
    """Whether a value is long and varied enough not to occur in ordinary text by chance."""
    return len(value) >= 16 and re.search(r"[A-Za-z][_-]?\d|\d[A-Za-z]|[a-z][A-Z]", value) is not None


def _in_variable(name: str, value: str) -> Iterator[str]:
    yield from url_secrets(value)
    if name.upper().endswith("_HEADERS"):  # OpenTelemetry's "name=value,name=value"
        for header, _, content in (pair.partition("=") for pair in value.split(",")):
            token = unquote(content).rpartition(" ")[2]
            if _is_secret_variable(header.strip()) or looks_generated(token):
                yield token
    elif _is_secret_variable(name):
        is_field_name = _IDENTIFIER.fullmatch(value) and not _PASSWORD_VARIABLE.search(name)  # LABEL_KEY=question
        if not is_field_name and not (os.sep in value and os.path.exists(value)):
            yield value
            yield from filter(looks_generated, re.split(r"""[,;\s"']+""", value))  # a list, or "Bearer …"
    elif _QUALIFIED_VARIABLE.search(name) and looks_generated(value):  # OPENAI_API_KEY_PROD
        yield value


def _option_secrets(words: Sequence[str]) -> list[tuple[int, int, int]]:
    """Return each value whose name marks it as a secret, in order, as its word's index and its start and end there."""
    spans: list[tuple[int, int, int]] = []
    for at, word in enumerate(words):
        if at and _OPTION.fullmatch(words[at - 1]) and _is_secret_option(words[at - 1], word):
            spans.append((at, 0, len(word)))
            continue
        name, _, value = word.partition("=")
        if _OPTION.fullmatch(name) and _is_secret_option(name, value):  # the value may contain spaces
            spans.append((at, len(name) + 1, len(word)))
            continue
        end = 0
        for match in _NAMED_VALUE.finditer(word):
            group = match.lastindex or 0
            if match.start() >= end and _is_secret_option(match[1][:-1], match[group]):
                start, end = match.span(group)
                spans.append((at, start, end))
    return spans


def _is_secret_option(name: str, value: str) -> bool:
    name = re.sub(r"[.-]", "_", name).lower()
    if not value or not _is_secret_variable(name) or _NOT_A_VALUE.fullmatch(value):
        return False
    if name.endswith(("password", "passwd", "passphrase")):
        return True
    if _NOT_A_SECRET.fullmatch(value):
        return False
    if _PASSWORD_VARIABLE.search(name):
        return _is_long_enough(value)
    if name.endswith("token") and not (value.isdigit() or _IDENTIFIER.fullmatch(value)):
        return _is_long_enough(value)
    return looks_generated(value)  # as opposed to `--label-key gold_answer`


def _is_secret_variable(name: str) -> bool:
    return bool(_PASSWORD_VARIABLE.search(name) or _KEY_VARIABLE.search(name)) and not _HARMLESS_VARIABLE.search(name)


def _is_long_enough(secret: str) -> bool:
    """Whether a secret is distinctive enough to redact without hiding ordinary words and numbers.

    "hunter2" is, and "ollama" is not.
    """
    return len(secret) >= 8 or (len(secret) >= 6 and not secret.isdigit() and any(map(str.isdigit, secret)))


def encodings_of(secret: str) -> set[str]:
    """Return the forms of a secret in plain text, URLs, JSON and `repr`."""
    raw, in_json = secret.encode(errors="backslashreplace"), json.dumps(secret)[1:-1]
    in_urls = quote(raw), quote(raw, safe=""), quote_plus(raw)
    return {secret, *in_urls, in_json, in_json.replace("/", "\\/"), repr(secret)[1:-1]}


def _hide_group(match: re.Match[str]) -> str:
    start, end = match.span(match.lastindex or 0)
    return match.string[match.start() : start] + HIDDEN + match.string[end : match.end()]
