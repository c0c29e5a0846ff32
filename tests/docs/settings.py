"""Generates the table in docs/settings.md from the fields of `Config`: python -m tests.docs.settings"""

from __future__ import annotations

import re

from meshnode.core.config.flags import default_text, flag_name, flag_of
from meshnode.core.config.node import Config
from tests.docs.pages import ROOT

PAGE = ROOT / "docs" / "settings.md"
HEADER = "| setting | flag | default | meaning |\n|---|---|---|---|\n"
#: The pages that explain a setting further.
SEE_ALSO = {
    "advertise": "[addresses](sites.md#ports-and-addresses)",
    "app": "[programs](programs.md)",
    "accept_apps": "[jobs](jobs.md) and [deployed apps](deploying.md)",
    "lm_cache": "[the shared cache](dspy.md#shared-cache)",
    "models": "[models](models.md)",
    "model_urls": "[several servers](routing.md#several-servers-on-one-node)",
    "providers": "[vendors](models.md#all-of-a-vendors-models)",
    "limits": "[limits](limits.md)",
    "controllers": "[controllers](controllers.md)",
    "variables_url": "[state backends](redis.md)",
    "voter": "[which nodes vote](membership.md#which-nodes-vote)",
    "drain_timeout_s": "[draining](operating.md#starting-and-draining)",
    "call_timeout_s": "[handlers](channels.md#handlers)",
    "gossip_profile": "[membership](membership.md#gossip-settings)",
    "direct_links": "[direct links](protocols.md#direct-links)",
    "outbound_only": "[relays](sites.md#outbound-only-nodes)",
    "http_bind": "[security](security.md)",
    "spans": "[spans](observing.md#spans)",
}


def written() -> str:
    """Return the page with its table of settings replaced."""
    before, _, rest = PAGE.read_text().partition("| setting | flag |")
    return before + HEADER + "".join(map(_row, Config.model_fields)) + "\n" + rest.partition("\n\n")[2]


def _row(name: str) -> str:
    field = Config.model_fields[name]
    flag = f"`{flag_name(name, field)}`" if flag_of(field) else ""
    meaning = re.sub(r"\[[\w.]+\]|\w+://[\w:/]+", r"`\g<0>`", field.description or "")  # sections and URLs
    see = f" See {SEE_ALSO[name]}." if name in SEE_ALSO else ""
    return f"| `{name}` | {flag} | {default_text(field)} | {meaning}{see} |\n"


if __name__ == "__main__":
    PAGE.write_text(written())
