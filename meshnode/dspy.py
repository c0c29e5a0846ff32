"""Optimizers for a plain DSPy script. They take any module and metric, and need no app, node or `connect()`.

best = Optimize(metric, lms=[small, big], target=85).compile(program, trainset=train)
print(best.report)
"""

from meshnode.integrations.dspy.file_loading import load
from meshnode.integrations.dspy.report import Report
from meshnode.integrations.dspy.teleprompters import GEPA, Optimize

__all__ = ["GEPA", "Optimize", "Report", "load"]
