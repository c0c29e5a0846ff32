"""Reads `.env` files, and separates their settings, which are shipped, from their secrets, which are not."""

from __future__ import annotations

import io
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePath

from dotenv import dotenv_values
from dotenv.parser import Binding, parse_stream

from meshnode.core.config.vendors import VENDORS
from meshnode.core.text.redaction import Redaction, secrets_of, url_secrets
from meshnode.core.text.text_files import read_if_present, read_leniently, read_text
from meshnode.errors import InvalidInput
from meshnode.shipping.secret_files import TEMPLATES, SecretDetector

_FILE_NAME = re.compile(r"(?!.*(~|\.(bak|backup|old|orig|sw.|enc|gpg|keys?|pem|vault))$)(.*\.env|\.env[._-].+)")
_NAME = re.compile(r"[A-Za-z_][\w.-]*")
_REFERENCE = re.compile(r"\$\{\w+\}")
_PASSWORD_NAME = re.compile(r"(?i)secret|passw|passphrase|(^|_)(pass|pwd?|pin|salt|cookie|dsn)(_|$)|webhook|api_?key")
_KEY_NAME = re.compile(r"(?i)(key|token|credentials?|auth)$")
_LOCATION_NAME = re.compile(r"(?i)_(file|path|dir|name|header|env)$")
_IDENTIFIER_NAME = re.compile(r"(?i)model|deployment|revision|commit|version|base|endpoint|host|dir|path|file|_id$")
_PLACEHOLDER = re.compile(r"(?i)|true|false|none|empty|dummy|local|ollama|lm-studio|not[-_ ]needed|n/?a|[01]")
_RANDOM = re.compile(r"(?<![A-Za-z\d])(?=[A-Za-z]*\d)(?=\d*[A-Za-z])[A-Za-z\d]{20,}")
_EMBEDDED = re.compile(r"""(?i)(pwd|password|secret|(account|access|api)_?key|token)(=|["'] ?:)""")
_MODEL_KEY = re.compile(r"sk-(?!lf-)|gsk_|xai-")  # "sk-lf-" is Langfuse's
_MODEL_KEY_NAME = re.compile(r"(?i)(open_?(ai|router)|anthropic|claude|gemini|genai|gpt|llm|model|embed).*(key|token)")


def is_dotenv(path: str) -> bool:
    """Whether a file is named like `.env`, `.env.local` or `prod.env`. Backups and encrypted copies are not."""
    return not path.endswith("/") and _FILE_NAME.fullmatch(PurePath(path).name) is not None


def dotenv_above(folder: Path) -> Path | None:
    """Return the file outside a folder that `load_dotenv()` finds from there, if any."""
    found = next((above / ".env" for above in (folder, *folder.parents) if (above / ".env").is_file()), None)
    return None if found is None or found.parent == folder else found


def read_variables(file: Path) -> dict[str, str]:
    """Return a file's variables as `load_dotenv()` sets them."""
    values = dotenv_values(stream=io.StringIO("".join(one.original.string for one in _parse(file) if not one.error)))
    return {name: value for name, value in values.items() if value is not None}


def read_env_file(file: Path) -> dict[str, str]:
    """Return the variables of `--env-file`. Raises InvalidInput, which never quotes the file."""
    text = read_text(file, called="--env-file", error=InvalidInput)
    if invalid := next((one for one in _bindings(text) if _is_malformed(one)), None):
        raise InvalidInput(f"--env-file {file}, line {_line(invalid)}: write NAME=VALUE, and quote a multi-line value")
    return {name: value for name, value in dotenv_values(stream=io.StringIO(text)).items() if value}


def defined_names(files: Iterable[Path]) -> frozenset[str]:
    """Return the names to which these files give a value. Templates such as `.env.example` do not count."""
    bindings = (one for file in files if file.suffix not in TEMPLATES for one in _parse(file))
    return frozenset(one.key for one in bindings if one.key and one.value and one.value != f"${{{one.key}}}")


def without_secrets(
    file: Path, detector: SecretDetector, secret_names: Collection[str], *, keeps_names: bool
) -> tuple[bytes, list[str]]:
    """Return a file's settings in UTF-8, and the names that were withheld. Comments go too: they may hold old keys.

    keeps_names: a withheld variable remains as a reference to the environment, for `dotenv_values()`.
    """
    lines, withheld = [], []
    for one in _bindings(read_if_present(file)):
        if _is_malformed(one):
            withheld.append(f"line {_line(one)} of {file.name}")
        elif one.key is None or one.value is None:
            continue
        elif one.key in secret_names or is_secret(one.key, one.value) or detector.holds_secret(one.value.encode()):
            withheld += [one.key] if one.value else []
            lines += [f"{one.key}=${{{one.key}}}\n"] if keeps_names else []
        else:
            lines.append(f"{_without_comment(one)}\n")
    return "".join(lines).encode(), [] if file.suffix in TEMPLATES else withheld


def is_secret(name: str, value: str) -> bool:
    """Whether a variable may hold a credential, judging by its name and by its value."""
    if any(vendor.key_variable({name: "set"}) for vendor in VENDORS.values()):
        return True  # also a placeholder, which would override the gateway's key
    value = _REFERENCE.sub("", value)
    if _PLACEHOLDER.fullmatch(value):
        return False
    is_word_or_count = re.fullmatch(r"[a-z_]{1,15}|\d{1,7}", value)  # LABEL_KEY=answer, MAX_TOKEN=512
    return bool(
        (_PASSWORD_NAME.search(name) and not _LOCATION_NAME.search(name))
        or (_KEY_NAME.search(name) and len(value) < 8 and value.isalnum() and not is_word_or_count)
        or (not is_word_or_count and secrets_of({name: value}))
        or url_secrets(value)
        or _EMBEDDED.search(value)
        or Redaction().data(value) != value
        or (_RANDOM.search(value) and not _IDENTIFIER_NAME.search(name))
    )


def is_model_key(name: str, value: str, variables: Mapping[str, str]) -> bool:
    """Whether a secret is a model vendor's key under a name of the project's own. variables: all that are set."""
    usual = {one: variables.get(one) for vendor in VENDORS.values() for one in vendor.key_variables}
    is_key = _MODEL_KEY.match(value) or _MODEL_KEY_NAME.search(name) or value in usual.values()
    is_google = value.startswith("AIza") and not re.search(r"(?i)search|cse|maps|youtube|firebase", name)
    return bool(value and (is_key or is_google)) and name not in usual and "AZURE" not in name


def _parse(file: Path) -> list[Binding]:
    return _bindings(read_leniently(file))


def _bindings(text: str) -> list[Binding]:
    return list(parse_stream(io.StringIO(text)))


def _is_malformed(one: Binding) -> bool:
    """The lines of an unquoted private key parse as names, which must not be shown."""
    if one.key is None:
        return one.error
    is_base64 = _RANDOM.search(one.key) or (one.value in ("", "=") and not one.key.isupper() and "_" not in one.key)
    return one.value is None or not _NAME.fullmatch(one.key) or bool(is_base64)


def _line(one: Binding) -> int:
    text = one.original.string
    return one.original.line + text[: len(text) - len(text.lstrip())].count("\n")


def _without_comment(one: Binding) -> str:
    text = one.original.string.strip()
    shorter = (text[: mark.start()].rstrip() for mark in re.finditer(r"""(?<=[\s"'])#""", text))
    return next((cut for cut in shorter if _bindings(cut)[0][:2] == (one.key, one.value)), text)
