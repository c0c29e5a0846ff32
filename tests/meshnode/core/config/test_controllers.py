"""The `[controllers]` configuration sections."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshnode import Config, ConfigError
from meshnode.core.config.controllers import ControllerSettings, read
from meshnode.node.controllers.parameters import TunableParameter


def test_sections_are_read_from_a_file_and_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "mesh.toml"
    file.write_text('[controllers.workers]\nmode = "act"\nmax = 8\n[controllers.cache]\nmax = "64MiB"\n')
    found = read(Config.load(file).controllers)
    assert found == {"workers": ControllerSettings(mode="act", max=8), "cache": ControllerSettings(max=64 * 2**20)}
    monkeypatch.setenv("MESHNODE_CONTROLLERS", '{"models": {"mode": "off"}}')
    assert read(Config().controllers) == {"models": ControllerSettings(mode="off")}


@pytest.mark.parametrize(
    ("section", "rule"),
    [
        ({"worker": {}}, "there is no controller 'worker'; did you mean 'workers'?"),
        ({"workers": "act"}, "controllers.workers: must be a section"),
        ({"workers": {"mod": "act"}}, "controllers.workers: there is no setting 'mod'; did you mean 'mode'?"),
        ({"workers": {"mode": True}}, "controllers.workers.mode: one of off, advise, act, got True"),
        ({"workers": {"min": 4, "max": 2}}, "controllers.workers: min 4 is above max 2"),
        ({"workers": {"max": 2.5}}, "controllers.workers.max: expected an integer, at least 1, got 2.5"),
        ({"workers": {"max": "64MiB"}}, "controllers.workers.max: expected an integer, at least 1, got '64MiB'"),
        ({"cache": {"max": "much"}}, "controllers.cache.max: expected \"64MiB\", at least 1, got 'much'"),
    ],
)
def test_errors_name_the_invalid_setting(section: dict[str, Any], rule: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Config(controllers=section)
    assert rule in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "bounds"),
    [
        (ControllerSettings(), (1, 4)),
        (ControllerSettings(max=9), (1, 9)),
        (ControllerSettings(min=2), (2, 4)),
        (ControllerSettings(min=6), (6, 6)),  # a configured bound overrides the default
    ],
)
def test_missing_bounds_use_the_parameter_defaults(settings: ControllerSettings, bounds: tuple[int, int]) -> None:
    parameter = TunableParameter(name="workers", kind="workers", fixed=1, read=lambda: 1, write=lambda _: None, most=4)
    assert parameter.bounds(settings) == bounds
    assert [parameter.clamp(value, settings) for value in (0, 100)] == list(bounds)
