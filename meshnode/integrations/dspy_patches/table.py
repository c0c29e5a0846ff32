"""Every name in DSPy and its HTTP clients that meshnode replaces or depends on, by feature.

Any release may rename them. A budget or guard that lacks one refuses, and any other feature warns or fails to start.

A job's interpreter runs this file by its path. It may be as old as Python 3.8 and lack meshnode, so this file uses only
the standard library.
"""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from typing import Any, NamedTuple

SUPPORTED = "dspy>=3.4,<3.6"


class Hook(NamedTuple):
    """A name that a feature needs.

    target: "module:attribute.attribute". in_closure: the hook is this variable in the target's closure.
    patch: in the same form, the wrapper to call as `wrapper(original, …)`, or a constant's new value. Without it, the
        target is only read.
    since, before: the versions of DSPy that need it. is_optional: it is needed only once its module is imported.
    is_check: its wrapper refuses calls, so it also runs if the feature is disabled.
    is_local: a function is replaced only in this module, instead of wherever its package has imported it.
    """

    target: str
    patch: str = ""
    in_closure: str = ""
    since: tuple[int, ...] = ()
    before: tuple[int, ...] = ()
    is_optional: bool = False
    is_check: bool = False
    is_local: bool = False

    @property
    def module(self) -> str:
        """The name of the target's module."""
        return self.target.partition(":")[0]

    def is_needed(self) -> bool:
        """Return whether this process needs the hook. A DSPy without a version counts as the newest."""
        if self.is_optional and self.module not in sys.modules:
            return False
        version = tuple(int(number) for number in re.findall(r"\d+", _dspy_version())) or (sys.maxsize,)
        return version >= self.since and not (self.before and version >= self.before)

    def locate(self) -> tuple[Any, str] | None:
        """Import the target, and return its owner and its attribute there, or None if it does not exist."""
        *path, name = self.target.partition(":")[2].split(".")
        try:
            owner: Any = importlib.import_module(self.module)
            for part in path:
                owner = getattr(owner, part)
            found = getattr(owner, name)
        except (ImportError, AttributeError):
            return None
        if inspect.isclass(owner) and name not in dir(owner):  # only its metaclass has it, as with `__call__`
            return None
        if not self.in_closure:
            return owner, name
        while found is not None:
            if inspect.isfunction(found) and found.__closure__ and self.in_closure in found.__code__.co_freevars:
                return found.__closure__[found.__code__.co_freevars.index(self.in_closure)], "cell_contents"
            found = getattr(found, "__wrapped__", None)  # tracers wrap DSPy's methods too
        return None


class Feature:
    """A feature, which works only with all of its hooks. name: its subject in messages."""

    def __init__(self, name: str, *hooks: Hook) -> None:
        self.name = name
        self.hooks = hooks

    def find_problem(self) -> str:
        """Return the message for the first missing hook, or "" if there is none. Imports their modules."""
        return next((self.message(hook) for hook in self.hooks if hook.is_needed() and hook.locate() is None), "")

    def message(self, missing: Hook) -> str:
        """Describe a missing hook and its remedy."""
        package = missing.module.partition(".")[0]
        installed = f"DSPy {_dspy_version()}"
        remedy = f"'{SUPPORTED}'"
        if package != "dspy":
            installed = f"the {package} installed with {installed}"
            remedy = f"an earlier {package}"
        name = missing.in_closure or missing.target.replace(":", ".")
        return f"{self.name} needs {name}, which {installed} lacks; install {remedy}, or a newer meshnode"


def _dspy_version() -> str:
    return str(getattr(sys.modules.get("dspy"), "__version__", "of unknown version"))


_EXECUTION = "dspy.clients.execution"
_TRANSPORTS = "dspy._vendor.lm15.transports"
_TYPES = "dspy.adapters.types"
_CALLBACK = "dspy.utils.callback"
_PATCHES = "meshnode.integrations.dspy_patches"
_PROGRAMS = "meshnode.integrations.dspy"

# Installed when DSPy is imported.

REQUESTS = Feature(
    "checking and recording model calls",
    Hook("dspy:BaseLM.__call__", f"{_PATCHES}.requests:_call", is_check=True),
    Hook("dspy:BaseLM.acall", f"{_PATCHES}.requests:_acall", is_check=True),
)
CACHE_HITS = Feature("counting cache hits", Hook(f"{_EXECUTION}:_cached", f"{_PATCHES}.requests:_note_cache_hit"))
MESH_MODELS = Feature(
    "adapting requests to mesh models",
    Hook("dspy.clients.capabilities:_capabilities", f"{_PATCHES}.upstream:_capabilities"),
    Hook("dspy.clients.capabilities:tool_result_media", f"{_PATCHES}.upstream:_as_stand_in", since=(3, 5)),
    Hook("dspy.clients.requests:build_request", f"{_PATCHES}.upstream:_build_request", since=(3, 5)),
    *(  # in DSPy 3.4, they read the model's name
        Hook(f"{_TYPES}.{kind}.adapt_to_native_lm_feature", f"{_PATCHES}.upstream:_with_stand_ins", before=(3, 5))
        for kind in ("reasoning:Reasoning", "citation:Citations")
    ),
    Hook(f"{_EXECUTION}:prepare", f"{_PATCHES}.upstream:_prepare"),
    Hook(f"{_EXECUTION}:execute", f"{_PATCHES}.upstream:_execute"),
    Hook(f"{_EXECUTION}:aexecute", f"{_PATCHES}.upstream:_execute"),
    Hook(f"{_EXECUTION}:_engine", f"{_PATCHES}.upstream:_engine"),
)
METERING = Feature(
    "metering a dspy.LM for budgets and limits",
    Hook(f"{_EXECUTION}:_attempt", f"{_PATCHES}.metering:_attempt"),
    Hook(f"{_EXECUTION}:_aattempt", f"{_PATCHES}.metering:_aattempt"),
    Hook(f"{_TRANSPORTS}._types:TransportResponse.__iter__", f"{_PATCHES}.wire:_read"),
    Hook(f"{_TRANSPORTS}._types:AsyncTransportResponse.__aiter__", f"{_PATCHES}.wire:_aread"),
    Hook("httpx:Response.iter_bytes", f"{_PATCHES}.wire:_read", is_optional=True),
    Hook("httpx:Response.aiter_bytes", f"{_PATCHES}.wire:_aread", is_optional=True),
    Hook("httpx2:Response.iter_bytes", f"{_PATCHES}.wire:_read", is_optional=True),
    Hook("httpx2:Response.aiter_bytes", f"{_PATCHES}.wire:_aread", is_optional=True),
    Hook("dspy.clients.backend_selection:CLIENT_KEYS"),
    Hook("dspy.clients.engines.lm15_engine:LM15Engine._target"),
    Hook("dspy.clients.lm15_boundary:history_messages"),
    Hook("dspy.clients.lm15_boundary:request_kwargs"),
)
EVALUATION_GUARD = Feature(
    "keeping outages and budgets out of DSPy's scores",
    Hook("dspy.utils.parallelizer:ParallelExecutor.execute", f"{_PATCHES}.evaluation_guard:_execute"),
    Hook("dspy:BootstrapFewShot._bootstrap_one_example", f"{_PATCHES}.evaluation_guard:_bootstrap_example"),
    Hook("dspy:Evaluate.__call__", f"{_PATCHES}.evaluation_guard:_evaluate_or_compile"),
    *(
        Hook(f"dspy:{name}.compile", f"{_PATCHES}.evaluation_guard:_evaluate_or_compile")
        for name in ("AvatarOptimizer", "BootstrapFewShot", "COPRO", "GEPA", "InferRules", "MIPROv2", "SIMBA")
    ),
)

# Installed where programs are served.

FILE_GUARD = Feature(
    "the guard against reading a node's files",  # the parts of DSPy 3.4 have no paths
    Hook(f"{_TYPES}.base_type:part_to_dict", f"{_PATCHES}.media_guard:_written", since=(3, 5), is_local=True),
    Hook(f"{_TYPES}.base_type:part_from_dict", f"{_PATCHES}.media_guard:_parsed", since=(3, 5), is_local=True),
)
DOWNLOAD_LIMIT = "MAX_IMAGE_URL_DOWNLOAD_SIZE_MB"  # LiteLLM's setting
_LITELLM_URLS = "litellm.litellm_core_utils.url_utils"
DOWNLOAD_GUARD = Feature(
    "the guard against downloads by a node",
    Hook(
        f"litellm.litellm_core_utils.prompt_templates.image_handling:{DOWNLOAD_LIMIT}",
        f"{_PATCHES}.media_guard:_DOWNLOAD_LIMIT_MB",
    ),
    # Bedrock's converter and the token counter ignore that limit.
    Hook(f"{_LITELLM_URLS}:safe_get", f"{_PATCHES}.media_guard:_no_download", is_optional=True, is_check=True),
    Hook(f"{_LITELLM_URLS}:async_safe_get", f"{_PATCHES}.media_guard:_no_download", is_optional=True, is_check=True),
    Hook("litellm:completion", f"{_PATCHES}.media_guard:_without_downloads", is_check=True, is_local=True),
    Hook("litellm:acompletion", f"{_PATCHES}.media_guard:_without_downloads", is_check=True, is_local=True),
)
WORKER_CACHE = Feature(
    "the shared response cache in a plain function",
    Hook(f"{_EXECUTION}:_cached", f"{_PATCHES}.requests:_through_shared_cache"),
)
TYPED_INPUTS = Feature(
    "converting a predictor's inputs",
    Hook("dspy:Predict.__call__", f"{_PROGRAMS}.predictor_inputs:_typed_call"),
    Hook("dspy:Predict.acall", f"{_PROGRAMS}.predictor_inputs:_typed_call"),
)
TOOL_TRACEBACKS = Feature(
    "keeping a tool's traceback unchanged",
    Hook(f"{_CALLBACK}:_get_active_callbacks", f"{_PROGRAMS}.recording:_callbacks_of_user", since=(3, 5)),
    *(  # in DSPy 3.4, each method has its own copy of that function
        Hook(method, f"{_PROGRAMS}.recording:_callbacks_of_user", in_closure="_get_active_callbacks", before=(3, 5))
        for method in ("dspy:Tool.__call__", "dspy:Tool.acall")
    ),
)

# Installed by the pytest plugin.

PLUGIN_PROGRAMS = Feature(
    "running programs on a mesh under pytest",
    Hook("dspy.primitives.module:ProgramMeta.__call__", f"{_PROGRAMS}.proxied:_create_program"),
)
PLUGIN_CALLBACKS = Feature(
    "delivering events once to a registered callback under pytest",
    Hook(f"{_CALLBACK}:_get_active_callbacks", f"{_PROGRAMS}.proxied:_without_registered", since=(3, 5)),
)

# Installed by `jobs.startup`, in a job or under `exec`.

JOB_REQUESTS = Feature(
    "a job's budget and replay",
    Hook(f"{_TRANSPORTS}._sync:StdlibTransport.stream", "_meshnode_clients:_dspy", since=(3, 4)),
    Hook(f"{_TRANSPORTS}._async:StdlibAsyncTransport.stream", "_meshnode_clients:_dspy", since=(3, 4)),
)
JOB_CACHE = Feature(
    "merging a job's equal requests",
    Hook("dspy.clients.cache:Cache.get", "_meshnode_callers:_cache_get", since=(3,)),
    Hook("dspy.clients.cache:Cache.put", "_meshnode_callers:_cache_put", since=(3,)),
)
JOB_ECONOMY = Feature(
    "waiting for slow examples in economy mode",
    Hook("dspy.utils.parallelizer:ParallelExecutor.execute", "_meshnode_clients:_dspy_parallel", since=(3,)),
)
JOB_SCORES = Feature(
    "reporting a job's scores",
    Hook("dspy.evaluate.evaluate:Evaluate"),  # gets a callback
    Hook("dspy.primitives.base_module:BaseModule.deepcopy", "_meshnode_evaluations:_deepcopy", since=(3,)),
)

# Only read.

SHARED_CACHE = Feature(
    "the shared response cache",
    Hook("dspy.clients.call_result:CallResult.load"),
    Hook("dspy.clients.call_result:CACHE_FORMAT"),
    Hook("dspy.clients._litellm:get_litellm"),
)
USAGE = Feature("token usage reporting", Hook("dspy.utils.usage_tracker:UsageTracker"))
BOOTSTRAP = Feature(
    "concurrent bootstrapping in mesh.BootstrapFewShot",
    Hook("dspy:BootstrapFewShot._bootstrap"),
    Hook("dspy:BootstrapFewShot._bootstrap_one_example"),
)
CALLBACKS = Feature(
    "a callback on a remote program", Hook(f"{_CALLBACK}:ACTIVE_CALL_ID"), Hook("dspy._vendor.lm15:serde")
)
REGISTERED_CALLBACKS = Feature(
    "a registered callback on a remote program", Hook(f"{_CALLBACK}:_REGISTERED_CALLBACKS", since=(3, 5))
)
GEPA_PROPOSER = Feature(
    "DSPy's proposer for reflections",
    Hook("dspy.teleprompt.gepa.instruction_proposal:InstructionProposer", since=(3, 5)),
)
GEPA_PROMPT = Feature(
    "DSPy's prompt for reflections", Hook("dspy.adapters.base:prompt_to_openai_messages", since=(3, 5))
)
GEPA_ADAPTER = Feature("mesh.GEPA", Hook("dspy.teleprompt.gepa.gepa_utils:DspyAdapter"))
FIELD_TEXTS = Feature(
    "the compact prompt format",
    *(
        Hook(f"dspy.adapters.utils:{name}")
        for name in ("format_field_value", "translate_field_type", "parse_value", "apply_output_field_defaults")
    ),
)
