"""`mesh.remote`: a proxy for a program, whose forward runs on the mesh.

The proxy is a generated subclass that looks like the original to `inspect.getsource`, `isinstance` and `__name__`.
Copies made by optimizers stay remote. A pickled proxy becomes local, because a connection cannot be saved.
"""

from __future__ import annotations

import copy
import functools
from typing import Any

import dspy

from meshnode.core.logs import get_logger
from meshnode.errors import InvalidInput
from meshnode.evaluation.promoted_state import KeptPromotion
from meshnode.evaluation.race_runner import slots_for
from meshnode.evaluation.state_loading import state_as_json
from meshnode.integrations.dspy.compact_predictor import LOCAL_CLASS, REMOTE_CLASS_FOR
from meshnode.integrations.dspy.compiled_state import apply_state
from meshnode.integrations.dspy.link import Link
from meshnode.integrations.dspy.nearest import WithNearestDemos
from meshnode.integrations.dspy.structure import submodules
from meshnode.programs.isolation.copy_on_write_arrays import untouched

log = get_logger("meshnode.dspy")

_NAME = "_meshnode_program"
_SLOTS = "_meshnode_slots"
_LINK = "_meshnode_link"


def remote(link: Link, name: str, program: Any = None, kept: KeptPromotion | None = None) -> Any:
    """Return a proxy for the program `name`.

    program: a program of the same structure to copy, or a state in any format that `state_loading` reads.
    kept: where that state comes from, if it is the promoted one.

    Raises AppError (unknown program, or not a dspy.Module) or InvalidInput (`program` has a different structure).
    """
    if isinstance(program, WithNearestDemos):
        return WithNearestDemos(remote(link, name, program.program), program.index.retrieval)
    module = link.build(name)
    if program is not None and not isinstance(program, dspy.Module):
        if (retrieval := apply_state(module, state_as_json(program), link.known_models())) is not None:
            return WithNearestDemos(remote(link, name, module, kept), retrieval)
    elif program is not None:
        module = local(program)
        if not link.fits(name, module):
            raise InvalidInput(f"this program differs in shape from the app's {name!r}, so the nodes cannot run it")
    if "forward" in module.__dict__:
        log.warning(f"{name} runs locally: its forward is an instance attribute")
        return module
    module.__class__ = proxied(link, name, type(module), kept)
    return module


def local(program: Any) -> Any:
    """Return a copy that runs in this process, submodules included."""
    result = program.deepcopy()
    for part in submodules(result):
        if is_remote(part):
            part.__class__ = getattr(type(part), LOCAL_CLASS)
    return result


def is_remote(program: Any) -> bool:
    """Return whether the program's forward runs on a mesh."""
    return hasattr(type(program), LOCAL_CLASS)


def program_of(program: Any) -> str | None:
    """Return a remote program's name in the app, or None for a local program."""
    return getattr(type(program), _NAME, None)


def link_of(program: Any) -> Link:
    """Return the link of a remote program."""
    link: Link = getattr(type(program), _LINK)()
    return link


def slots_of(program: Any) -> int | None:
    """Return the worker slots that can run a program or one of its submodules, or None if it has none on a mesh."""
    return max((getattr(type(part), _SLOTS)() for part in submodules(program) if is_remote(part)), default=0) or None


def proxied(link: Link, name: str, base: type, kept: KeptPromotion | None = None) -> type:
    """Create a subclass of `base` that delegates forward to the link."""

    @functools.wraps(base.forward)  # type: ignore[attr-defined]  # every program has one
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        return link.call(name, self, base, args, kwargs, kept)

    def deepcopy(self: Any, memo: dict[int, Any]) -> Any:
        result = object.__new__(type(self))
        memo[id(self)] = result
        result.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        return result

    def copied(self: Any) -> Any:
        """Deep-copy like DSPy, but map large arrays copy-on-write."""
        result = base.deepcopy(self)  # type: ignore[attr-defined]  # a Module has it
        for mine, theirs in zip(submodules(self), submodules(result), strict=True):
            for name, value in vars(mine).items():
                if type(value).__name__ == "ndarray" and (shared := untouched(value)) is not None:
                    setattr(theirs, name, shared.map())
        return result

    def reduce(self: Any, _: Any) -> Any:
        return object.__new__, (base,), self.__getstate__()

    body: dict[str, Any] = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__doc__": base.__doc__,
        LOCAL_CLASS: base,
        REMOTE_CLASS_FOR: staticmethod(lambda other: proxied(link, name, other, kept)),
        _NAME: name,
        _LINK: staticmethod(lambda: link),
        _SLOTS: staticmethod(lambda: slots_for(link.mesh, name, {})),
        "forward": forward,
        "__deepcopy__": deepcopy,
        "deepcopy": copied,
        "__reduce_ex__": reduce,
    }
    if "__firstlineno__" in vars(base):  # `inspect` finds a class's source by it
        body["__firstlineno__"] = vars(base)["__firstlineno__"]
    if hasattr(base, "aforward"):

        @functools.wraps(base.aforward)
        async def aforward(self: Any, *args: Any, **kwargs: Any) -> Any:
            return await link.acall(name, self, base, args, kwargs, kept)

        body["aforward"] = aforward
    result: type = type(dspy.Module)(base.__name__, (base,), body)
    return result
