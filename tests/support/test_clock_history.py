from types import SimpleNamespace

from tests.support import clock_history


def test_times_are_converted_across_steps_of_the_system_clock(monkeypatch):
    def set_clocks(system, monotonic):
        monkeypatch.setattr(clock_history, "time", SimpleNamespace(time=lambda: system, monotonic=lambda: monotonic))

    set_clocks(1000, 0)
    history = clock_history.ClockHistory()
    for reading in ((1002, 2), (1034, 4)):
        set_clocks(*reading)
        history.record()
    set_clocks(1066, 6)  # a step since the last reading
    expected = {990: -10, 1001: 1, 1003: 3, 1033: 4, 1035: 5, 1066: 6}
    assert {system: history.to_monotonic(system) for system in expected} == expected
