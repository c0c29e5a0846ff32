"""Converts system times, such as those in a log, to monotonic times, also after the system clock has stepped."""

import bisect
import time

INTERVAL_S = 0.25  # a time that lies next to a step may be converted wrongly by this much


class ClockHistory:
    def __init__(self):
        self._readings = []  # (system time, monotonic time)
        self.record()

    def record(self):
        self._readings.append((time.time(), time.monotonic()))

    def record_until(self, stop):
        while not stop.wait(INTERVAL_S):
            self.record()

    def to_monotonic(self, system_time):
        readings = [*self._readings, (time.time(), time.monotonic())]
        index = max(bisect.bisect(readings, (system_time,)) - 1, 0)
        (system, monotonic), *later = readings[index : index + 2]
        return min([monotonic + system_time - system, *(limit for _, limit in later)])
