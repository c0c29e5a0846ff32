"""Flags for node settings, and their conversion to a Config whose errors name the flag."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

import click

from meshnode.cli.common.generated_flags import GeneratedCommand
from meshnode.cli.common.options import pairs_of
from meshnode.core.config.flags import default_text, flag_name, flag_of
from meshnode.core.runtime.garbage_collection import infrequent_collections

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo

    from meshnode.core.config.node import Config

PATH = click.Path(path_type=Path)
_TYPES: dict[Any, Any] = {int: click.INT, float: click.FLOAT, Path: PATH}


class SettingsCommand(GeneratedCommand):
    """A command with a flag for each field of `Config`, and --config. Their values can be passed directly to `load`."""

    def generated(self) -> Iterator[click.Option]:
        """Return the flags."""
        return _settings_options()


def load(file: Path | None, **flags: Any) -> Config:
    """Return the effective configuration: defaults, file, environment, flags. Raises ConfigError."""
    from meshnode.core.config.node import Config

    settings = {name: None if value == () else value for name, value in flags.items()}
    if tags := settings.get("tags"):
        settings["tags"] = {key: value.strip() for key, value in pairs_of(tags, "--tag", "gpu=yes").items()}
    if urls := settings.get("model_urls"):
        settings["model_urls"] = _model_urls(urls)
    settings["insecure"] = min(settings.get("insecure") or 0, 2) or None
    return Config.load(file, name_of=lambda name: flag_name(name, Config.model_fields[name]), **settings)


def _settings_options() -> Iterator[click.Option]:
    with infrequent_collections():
        from meshnode.core.config.node import Config

    for name, field in Config.model_fields.items():
        if (flag := flag_of(field)) is not None:
            attributes = _option_attributes(name, field)
            attributes.setdefault("metavar", flag.metavar)
            yield click.Option([flag_name(name, field), name], help=_help(field, attributes), **attributes)
    yield click.Option(
        ["--config", "file"], metavar="FILE", type=PATH, help="A TOML file of settings. Flags override it."
    )


def _option_attributes(name: str, field: FieldInfo) -> dict[str, Any]:
    """Return how click parses a setting. `Config` validates the value, so that all sources get the same errors."""
    kind = field.annotation
    if name == "insecure":
        return {"count": True}
    if kind is bool:
        return {"is_flag": True, "default": None}
    if get_origin(kind) in (tuple, dict):
        return {"multiple": True}
    if get_origin(kind) is Literal:
        return {"metavar": "|".join(get_args(kind))}
    return {"type": _TYPES.get(next(iter(get_args(kind)), kind), click.STRING)}  # X or `X | None`


def _help(field: FieldInfo, attributes: dict[str, Any]) -> str:
    default = default_text(field)
    suffix = "" if default in ("none", "false", "0") else f" [{default}]"
    return f"{field.description}{' Repeatable.' if attributes.get('multiple') else ''}{suffix}"


def _model_urls(pairs: Sequence[str]) -> dict[str, str | tuple[str, ...]]:
    from meshnode.core.config.models import urls_by_model

    example = "small=http://127.0.0.1:8000/v1"
    return urls_by_model(item for pair in pairs for item in pairs_of([pair], "--model", example).items())
