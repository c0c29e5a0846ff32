"""A DSPy program whose demos are the examples nearest to each input; see `meshnode.programs.nearest_demos`.

They are chosen once for a call, by the program's inputs. A later predictor's inputs may be rewritten, and would not
reveal that an example is the call's own.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterable, Mapping
from typing import Any

import dspy
from msgspec.structs import replace

from meshnode.core.text.json_text import to_json
from meshnode.errors import InvalidInput
from meshnode.evaluation.state_loading import state_as_object
from meshnode.integrations.dspy import demos
from meshnode.integrations.dspy.structure import classes_of, submodules
from meshnode.programs.nearest_demos import NearestIndex, Retrieval, may_retrieve, retrieval_in
from meshnode.programs.prompt_format import unwrapped

#: The key of the program's own state in a saved file. Plain DSPy does not find its predictors there, and so fails.
PROGRAM = "load_with_meshnode.dspy.load"


class WithNearestDemos(dspy.Module):
    """Calls `program` with the demos for each input."""

    def __init__(self, program: Any, retrieval: Retrieval) -> None:
        super().__init__()
        used = {*retrieval.inputs, *(name for one in program.predictors() for name in one.signature.fields)}
        examples = [{name: value for name, value in one.items() if name in used} for one in retrieval.examples]
        self.program, self.index = program, NearestIndex(replace(retrieval, examples=examples))

    def for_call(self, *args: Any, **kwargs: Any) -> Any:
        """Return a copy of the program with the demos for these inputs."""
        names = list(inspect.signature(type(self.program).forward).parameters)[1:] if args else ()
        return with_nearest(self.program, self.index, dict(zip(names, args, strict=False)) | kwargs)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the program."""
        return self.for_call(*args, **kwargs)(*args, **kwargs)

    async def aforward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the program asynchronously."""
        return await self.for_call(*args, **kwargs).acall(*args, **kwargs)

    def state_around(self, own: Any) -> dict[str, Any]:
        """Return the whole state, given that of the program. Raises InvalidInput."""
        classes, retrieval = classes_of(self.program), self.index.retrieval
        examples = [demos.encode_fields(one, classes) for one in retrieval.examples]
        return {PROGRAM: own, "demos": replace(retrieval, examples=examples).to_json()}

    def dump_state(self, **options: Any) -> dict[str, Any]:
        """Return the content of the file that `save` writes."""
        return self.state_around(self.program.dump_state(**options))

    def load_state(self, state: Mapping[str, Any], **options: Any) -> None:
        """Restore the result of `dump_state`."""
        if PROGRAM not in state or (retrieval := retrieval_in(state)) is None:
            raise InvalidInput("this state has no examples to retrieve; load it with meshnode.dspy.load")
        self.program.load_state(state[PROGRAM], **options)
        self.index = NearestIndex(_decoded(retrieval, self.program))


def take_retrieval(data: bytes, module: Any) -> tuple[bytes, Retrieval | None]:
    """Split a state into the part for the module itself, and its retrieval, if any. Raises InvalidInput."""
    if not may_retrieve(data) and PROGRAM.encode() not in data:  # a search may have replaced only the demos
        return data, None
    state = dict(state_as_object(data))
    if (retrieval := retrieval_in(state)) is not None:
        del state["demos"]
    own = unwrapped(state.pop(PROGRAM, {}))
    return to_json(({"self": own} if "signature" in own else own) | state), retrieval and _decoded(retrieval, module)


def with_nearest(module: Any, index: NearestIndex, inputs: Mapping[str, Any]) -> Any:
    """Return a copy of a module with the demos for these inputs. It shares all but its submodules with the original."""
    parts = submodules(module)
    shared = {id(value): value for part in parts for value in vars(part).values() if not _leads_to_module(value)}
    copied = copy.deepcopy(module, shared)
    for part, original in zip(submodules(copied), parts, strict=True):
        vars(part).update({name: value for name, value in vars(original).items() if name in ("callbacks", "history")})
    shown = [dspy.Example(one) for one in index.nearest(inputs)]
    for predictor in copied.predictors():
        predictor.demos = list(shown)
    return copied


def _leads_to_module(value: Any) -> bool:
    items: Iterable[Any]
    if isinstance(value, dict):
        items = value.values()
    elif isinstance(value, list | tuple):
        items = value
    else:
        items = (value,)
    return any(isinstance(one.__self__ if inspect.ismethod(one) else one, dspy.Module) for one in items)


def _decoded(retrieval: Retrieval, module: Any) -> Retrieval:
    classes = classes_of(module)
    return replace(retrieval, examples=[demos.decode_fields(one, classes) for one in retrieval.examples])
