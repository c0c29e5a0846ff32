"""Vendors whose models need no section of their own: `--provider openai`, or `[models."openai/*"]`."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from meshnode.errors import ConfigError

MESH_KEY_PREFIX = "sk-mesh-"


class Vendor(NamedTuple):
    """A vendor. models: matches the start of its model names. version: the last part of its base URL.

    compatible_base: the URL of an OpenAI-compatible vendor. Several of them serve the same models, so their names in
    the mesh start with "VENDOR/".
    """

    name: str
    models: re.Pattern[str]
    key_variables: tuple[str, ...]
    base_variables: tuple[str, ...]
    version: str = ""
    compatible_base: str | None = None

    @property
    def wildcard(self) -> str:
        """The name under which a node offers all of the vendor's models."""
        return f"{self.name}/*"

    @property
    def defaults(self) -> dict[str, str]:
        """The settings that its wildcard's section need not give."""
        return {"api": self.name} if self.compatible_base is None else {"api": "openai", "base": self.compatible_base}

    def completed(self, section: Mapping[str, Any]) -> dict[str, Any]:
        """Return its wildcard's section with the defaults, including the usual variable for the key."""
        has_key = "key_file" in section or "key_env" in section
        return {**self.defaults, **({} if has_key else {"key_env": self.key_variables[0]}), **section}

    def key_variable(self, variables: Mapping[str, str]) -> str | None:
        """Return the name of the variable that holds the vendor's key. A gateway's key is not one."""
        names = (name for name in self.key_variables if variables.get(name, "").strip())
        return next((name for name in names if not variables[name].strip().startswith(MESH_KEY_PREFIX)), None)

    def base(self, variables: Mapping[str, str]) -> str | None:
        """Return the base URL in these variables. The SDKs of some vendors add the version themselves."""
        base = next(filter(None, (variables.get(name, "").strip().rstrip("/") for name in self.base_variables)), None)
        if base is None or not self.version or re.search(r"/v1\w*$", base):
            return base
        return f"{base}/{self.version}"

    def serves(self, model: str, base: str | None) -> bool:
        """Return whether to send a model's requests to this vendor. An OpenAI-compatible proxy may have any model."""
        is_proxy = self.name == "openai" and base is not None and not base.startswith("https://api.openai.com/")
        return is_proxy or self.models.match(model) is not None


def base_variables_of(provider: str) -> tuple[str, str]:
    """Return the variables from which LiteLLM takes the base URL of any provider."""
    return f"{provider.upper()}_API_BASE", f"{provider.upper()}_BASE_URL"


def _compatible(name: str, base: str, *other_keys: str) -> Vendor:
    keys = (f"{name.upper()}_API_KEY", *other_keys)
    return Vendor(name, re.compile(f"{name}/."), keys, base_variables_of(name), compatible_base=base)


VENDORS = {
    vendor.name: vendor
    for vendor in (
        Vendor(
            "openai",
            re.compile(
                r"gpt-(?!oss)|o\d|chatgpt-|chat-latest|codex-|computer-use-|ft:|davinci-|babbage-|text-embedding-(3|ada)"
            ),
            ("OPENAI_API_KEY",),
            ("OPENAI_BASE_URL", "OPENAI_API_BASE"),
        ),
        Vendor(
            "anthropic",
            re.compile("claude-"),
            ("ANTHROPIC_API_KEY",),
            ("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE"),
            "v1",
        ),
        Vendor(
            "gemini",
            re.compile(r"(models/)?(gemini-|gemma-|text-embedding-0)"),
            ("GEMINI_API_KEY", "GOOGLE_API_KEY"),
            ("GOOGLE_GEMINI_BASE_URL", "GEMINI_BASE_URL", "GEMINI_API_BASE"),
            "v1beta",
        ),
        _compatible("deepseek", "https://api.deepseek.com"),
        _compatible("groq", "https://api.groq.com/openai/v1"),
        _compatible("openrouter", "https://openrouter.ai/api/v1"),
        _compatible("together_ai", "https://api.together.ai/v1", "TOGETHER_API_KEY"),
        _compatible("xai", "https://api.x.ai/v1"),
    )
}
#: The vendors by the name of their wildcard endpoint.
WILDCARDS = {vendor.wildcard: vendor for vendor in VENDORS.values()}


def vendor_of(model: str) -> Vendor | None:
    """Return the vendor that a model's name belongs to."""
    return next((vendor for vendor in VENDORS.values() if vendor.models.match(model)), None)


def vendors_for(model: str) -> list[Vendor]:
    """Return the vendors that may serve a model, the likeliest first."""
    return list(dict.fromkeys(filter(None, (vendor_of(model), VENDORS["openai"]))))


def may_be_offered(model: str, offered: Collection[str]) -> bool:
    """Return whether a model is among the offered names, or a wildcard among them may serve it."""
    return model in offered or any(vendor.wildcard in offered for vendor in vendors_for(model))


def provider_section(name: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the models section that `--provider NAME` stands for. Raises ConfigError without a key."""
    vendor = VENDORS[name]
    if (key_env := vendor.key_variable(variables)) is None:
        variable = vendor.key_variables[0]
        problem = "holds a meshnode gateway's key" if variables.get(variable, "").strip() else "is not set"
        raise ConfigError(f"--provider {name}: {variable} {problem}; set it to your key from the vendor")
    base = vendor.base(variables)
    return {"key_env": key_env} | ({} if base is None else {"base": base})
