"""Runs `juneau worker` as an ordinary user beside a lab, as a kubelet would."""

import signal
import subprocess

from tests.lab.labcli import JUNEAU
from tests.timing.waiting import wait_until

WITHOUT_PRIVILEGES = (
    *("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"),
    # It keeps only the right to read, because the checkout and its Python may be in root's home.
    *("--inh-caps=-all,+dac_read_search", "--ambient-caps=+dac_read_search", "--no-new-privs"),
)


class Version:
    """A version of a package. Its code finds `name` in the variable VERSION."""

    def __init__(self, lab, name, *options, drain_s=60, within=(), may_raise=False, **variables):
        """`within` is the start of the command, such as `ip netns exec NAME`. `may_raise` says that its
        services' code raises errors, which the log then shows.
        """
        self._may_raise = may_raise
        folder = lab.folder / name
        folder.mkdir(exist_ok=True)
        folder.chmod(0o777)
        self._ready, self._log = folder / "ready", folder / "log"
        options += (
            f"--sockets={lab.state.path}/workers",
            f"--ready-file={self._ready}",
            f"--drain={drain_s}",
        )
        with self._log.open("w") as log:
            command = *within, *WITHOUT_PRIVILEGES, *JUNEAU, "worker", *options
            env = lab.env | {"VERSION": name, **variables}
            self.process = subprocess.Popen(command, env=env, stderr=log)

    def log(self):
        return self._log.read_text()

    def is_ready(self):
        assert self.process.poll() is None, self.log()
        probe = "flock", "--shared", "--nonblock", "--conflict-exit-code=0", self._ready, "false"
        return self._ready.exists() and not subprocess.call(probe)

    def wait_ready(self):
        wait_until(self.is_ready)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        print(self.log())
        self.process.send_signal(signal.SIGHUP)
        assert self.process.wait(60) == 0, self.log()
        assert self._may_raise or "Traceback" not in self.log()
