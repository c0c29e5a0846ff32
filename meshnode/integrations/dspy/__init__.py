"""Runs unmodified DSPy programs and optimizers across many hosts. `pip install meshnode[dspy]`

    codec, exact_types   allowlist-based serialization of DSPy, pydantic and Python values
    program_types        gives an example the types of a program's signatures; typed_values converts one value
    predictor_inputs     does so when a predictor is called, and refuses what cannot work
    label_types          checks a file's labels against the signatures
    originals            what an example has besides its plain fields
    predictions          a prediction's plain fields, and its objects for a metric
    structure            a program's named predictors and structure digest
    state                serializes demos, instructions and field descriptions; rejects anything else
    compact_predictor    gives a predictor its own prompt format; compact_adapter writes it, compact_stream streams it
    program_attributes   changes to a program's other attributes
    settings             serializes DSPy's settings
    lm_serialization     serializes model names and sampling settings, never endpoints or API keys
    failures             re-raises exceptions at the caller with their type
    callback_events      records callback events on a node and replays them at the caller
    worker, recording    run a call on a node, and record its trace, usage and history
    proxy, link          intercept a forward and send it
    forward_result       decodes the reply and replays its effects
    forward_scheduler    picks a node for each call
    journal              persists finished calls for resuming
    consensus, demos     DemoConsensus and its worker side
    selection_states     the student and the teacher of DemoConsensus, as nodes run them
    search_arguments     the arguments of DSPy's random search, for DemoConsensus and Optimize
    cache, cache_setup   DSPy's cache, shared across the mesh
    optimizers           parallel Evaluate, BootstrapFewShot and RandomSearch
    wide_gepa            GEPA with concurrent reflections
    teleprompters        the optimizers of `meshnode.dspy`; report: what they attach to their result
    nearest              a program that retrieves its demos
    saved_fields         matches a saved signature's fields to the program's
    file_loading         loads a result file into a script's own program
    script_program       runs a script's own module for their search
    evaluation_store     stores the outcome of mesh.Evaluate as a run
    internals            access to private attributes of DSPy; the patches are in `dspy_patches`

The integration point is `Module.forward`, so DSPy keeps its own threads, metrics, ordering and progress bars.

The core never imports this package; a worker does when a program is a `dspy.Module`.
"""

from __future__ import annotations

from meshnode.integrations.dspy.link import Link
from meshnode.integrations.dspy.proxy import is_remote, local, remote
from meshnode.integrations.dspy.worker import adapt

__all__ = ["Link", "adapt", "is_remote", "local", "remote"]
