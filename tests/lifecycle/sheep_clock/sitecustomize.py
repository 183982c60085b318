"""For sheep with this directory in PYTHONPATH: schedules go by the time in a file, and look only when that changes."""

import os
from pathlib import Path
from types import SimpleNamespace

from sheepdog_module_schedules import schedules

WANTED = Path(os.environ["SCHEDULE_CLOCK"])
SEEN = WANTED.with_suffix(".seen")
_look = schedules.Schedules.look


async def look(self):
    text = WANTED.read_text()
    if self._leads() and text != SEEN.read_text():
        self._clock = SimpleNamespace(time=lambda: float(text))
        await _look(self)
        if not self.wanted():  # the runner has finished what an earlier look found
            SEEN.write_text(text)


schedules.Schedules.look_s = 0.05
schedules.Schedules.look = look
