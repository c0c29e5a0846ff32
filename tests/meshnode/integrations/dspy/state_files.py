"""Writes a state as the file that a DSPy program loads."""

import msgspec

from meshnode.cli.optimize.result_file import write_state
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.programs.dspy_state import SavedProgram
from tests.acceptance.result_programs import PROGRAMS

DEMOS = [{"question": "Größe?", "answer": "b"}]
STATE = {"instructions": "Say it.", "demos": DEMOS}
bare, thinks = PROGRAMS["bare"], PROGRAMS["thinks"]


def described(program, model=""):
    served = ServedProgram(program, [])
    return SavedProgram(served.find_saved_state(), {model: served.find_saved_models(model)})


def write(state, path, program):
    write_state(state, path, msgspec.to_builtins(described(program, state.get("mesh_model", ""))))()
    return path
