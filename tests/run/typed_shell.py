"""The user's side of a pseudoterminal."""

import os
import select

from tests.run.run_machine import TIMEOUT_S
from tests.timing.waiting import wait_until

PROMPT = "ready> "


class Shell:
    def __init__(self, master):
        self.master, self._seen = master, b""

    def type(self, keys, *expected):
        """Return what is shown up to the last of the texts, which must appear in this order."""
        os.write(self.master, keys.encode())
        shown = b""
        for text in map(str.encode, expected):
            while text not in self._seen:
                assert select.select([self.master], [], [], TIMEOUT_S / 2)[0], (text, shown + self._seen)
                self._seen += os.read(self.master, 4096)
            before, _, self._seen = self._seen.partition(text)
            shown += before + text
        return shown.decode()

    def wait_for_job(self, state):
        wait_until(lambda: state in self.type("jobs; echo en''d\r", "end\r\n", PROMPT))
