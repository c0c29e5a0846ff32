"""The types that a provider plugin needs. A provider adapts one kind of model server to the gateway."""

from __future__ import annotations

from meshnode.core.config.models import ModelSettings
from meshnode.models.providers import HealthCheckable, Provider
from meshnode.models.request_types import Answer, Call, Chunks, Form, Usage, UsageDetails

__all__ = ["Answer", "Call", "Chunks", "Form", "HealthCheckable", "ModelSettings", "Provider", "Usage", "UsageDetails"]
