"""`mesh.remote`: a program of the same class whose forward runs on the mesh.

The class is made anew, a subclass with the same name, module and code for whoever looks (`inspect.getsource`,
`isinstance`, `type(program).__name__`). Copies, as optimizers make them, stay remote; a pickled one is local again, for
a mesh is not in a file.
"""

from __future__ import annotations

import copy
import functools
from typing import Any

import dspy
import structlog

from meshnode.errors import InvalidInput
from meshnode.evaluation.state_loading import state_as_json
from meshnode.integrations.dspy.compiled_state import give_state
from meshnode.integrations.dspy.link import Link
from meshnode.integrations.dspy.structure import submodules
from meshnode.programs.isolation.copy_on_write_arrays import untouched

log = structlog.get_logger("meshnode.dspy")

_LOCAL = "_meshnode_local_class"
_NAME = "_meshnode_program"


def remote(link: Link, name: str, program: Any = None) -> Any:
    """The program `name` with its forward on the mesh.

    program: one of the same shape to begin with, copied; or a state, as `given_state` reads them.

    Raises AppError (no such program, or no dspy.Module), InvalidInput (`program` has another shape).
    """
    module = link.build(name)
    if program is not None and not isinstance(program, dspy.Module):
        give_state(module, state_as_json(program), link.known_models())
    elif program is not None:
        module = local(program)
        if not link.fits(name, module):
            raise InvalidInput(f"this program is not of the shape that the app's {name!r} has; the nodes can't run it")
    if "forward" in module.__dict__:
        log.warning(f"{name} runs here: its forward belongs to this one instance")
        return module
    module.__class__ = proxied(link, name, type(module))
    return module


def local(program: Any) -> Any:
    """A copy that runs in this process, as do all programs within it."""
    made = program.deepcopy()
    for part in submodules(made):
        if is_remote(part):
            part.__class__ = getattr(type(part), _LOCAL)
    return made


def is_remote(program: Any) -> bool:
    """Whether its forward runs on a mesh."""
    return hasattr(type(program), _LOCAL)


def program_of(program: Any) -> str | None:
    """The name of a remote program in the app; None if it is none."""
    return getattr(type(program), _NAME, None)


def proxied(link: Link, name: str, base: type) -> type:
    """The subclass of a program's class whose forward is the link's."""

    @functools.wraps(base.forward)  # type: ignore[attr-defined]  # every program has one
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        return link.call(name, self, base, args, kwargs)

    def deepcopy(self: Any, memo: dict[int, Any]) -> Any:
        made = object.__new__(type(self))
        memo[id(self)] = made
        made.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        return made

    def copied(self: Any) -> Any:
        """As DSPy does it; but large arrays take no memory of their own until they are written to."""
        made = base.deepcopy(self)  # type: ignore[attr-defined]  # a Module has it
        for mine, theirs in zip(submodules(self), submodules(made), strict=True):
            for name, value in vars(mine).items():
                if type(value).__name__ == "ndarray" and (shared := untouched(value)) is not None:
                    setattr(theirs, name, shared.map())
        return made

    def reduce(self: Any, _: Any) -> Any:
        return object.__new__, (base,), self.__getstate__()

    body: dict[str, Any] = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__doc__": base.__doc__,
        _LOCAL: base,
        _NAME: name,
        "forward": forward,
        "__deepcopy__": deepcopy,
        "deepcopy": copied,
        "__reduce_ex__": reduce,
    }
    if hasattr(base, "aforward"):

        @functools.wraps(base.aforward)
        async def aforward(self: Any, *args: Any, **kwargs: Any) -> Any:
            return await link.acall(name, self, base, args, kwargs)

        body["aforward"] = aforward
    made: type = type(dspy.Module)(base.__name__, (base,), body)
    return made
