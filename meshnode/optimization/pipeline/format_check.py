"""Checks, before a search, that the compact format has an effect on the program.

It has none if `forward` sets an adapter, or if the model's responses never parse and are all repeated in the default
format. The formats would then tie, and the compact one would win although it saves nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from meshnode.core.run_warnings import RunWarnings, warn
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.pipeline.fit import store_figure, stored_figure
from meshnode.programs.prompt_format import COMPACT, DEFAULT, RETRIED, UNDER_ADAPTER

CHECK_DEMOS = 16  # at most; with few, a small model does not learn the format
MAX_RUNS = 8
_HAS_EFFECT = "compact_has_effect"  # the stored figure


async def formats_with_effect(
    formats: Sequence[str],
    examples: Sequence[Example],
    run_compact: Callable[[Example], Awaitable[object]],
    run: OpenRun | None,
) -> tuple[str, ...]:
    """Return the formats, or with a warning only the default one. A resumed run gets its first result."""
    if COMPACT not in formats:
        return tuple(formats)
    has_effect = await stored_figure(run, _HAS_EFFECT)
    if has_effect is None:
        has_effect = float(await _has_effect(examples[:MAX_RUNS], run_compact))
        await store_figure(run, _HAS_EFFECT, has_effect)
    return tuple(formats) if has_effect else (DEFAULT,)


async def _has_effect(examples: Sequence[Example], run_compact: Callable[[Example], Awaitable[object]]) -> bool:
    why = "no response to a compact prompt could be parsed"
    for example in examples:
        with RunWarnings().as_current() as warnings:
            await run_compact(example)
        if UNDER_ADAPTER in warnings:
            why = "it calls its predictors under an adapter"
        elif RETRIED not in warnings:
            return True
    warn(f"the program's prompts are not made compact, because {why}")
    return False
