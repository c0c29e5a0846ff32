"""How `make demo` fails before it starts any node. tests/acceptance runs it."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from examples import demo

pytestmark = [
    pytest.mark.xdist_group("examples"),  # one data set for all tests that read it
    pytest.mark.timeout(600),
]


@pytest.mark.slow
def test_unreachable_model_is_reported_before_nodes_start(
    written: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The demo takes the settings of the user's own nodes out of the environment.
    with monkeypatch.context() as patch, mock.patch.dict("os.environ"):
        for name, value in {"DOCSTRINGS": str(written), "LM_BASE": "http://127.0.0.1:9/v1"}.items():
            patch.setenv(name, value)
        patch.setattr("time.sleep", lambda _: None)
        patch.setattr("signal.signal", lambda *_: None)
        patch.setattr("examples.demo.configure_logs", lambda _: None)
        patch.setenv("MESHNODE_RUNTIME_DIR", "")  # restored afterwards: the demo sets its own
        patch.setenv("TMPDIR", "/tmp")
        assert demo.main([]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert "the demo failed: http://127.0.0.1:9/v1/chat/completions failed after 8 attempts" in output
    assert "all alive" not in output


def test_too_few_nodes_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        demo.main(["--nodes", "1"])
    assert "at least 3 nodes" in capsys.readouterr().err
