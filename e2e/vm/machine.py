"""Boots the machine of `build` in QEMU's software emulation, and runs commands on it through ssh."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from e2e.cluster import network
from e2e.cluster.client import Host, made_by
from e2e.cluster.network import Network

TIMEOUT_S: Final = 1200
"""For a boot or a command. Emulation is 10 to 20 times slower than the real machine, which may be busy."""
_KILL_ON_PARENT_DEATH: Final = ("setpriv", "--pdeathsig", "KILL")


class Session(Host):
    """A user's login session on the machine."""

    def run(self, *command: str, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        return super().run(*command, check=check, **{"timeout": TIMEOUT_S} | options)

    def shell(self, script: str, *, check: bool = True) -> str:
        """Run a script with `bash -e`, and return its stdout and stderr."""
        return self.run("bash", "-ec", script, check=check).stdout

    def write(self, path: str, text: str) -> None:
        self.run("install", "-D", "--mode=644", "/dev/stdin", path, stdin=None, input=text)


class VirtualMachine:
    """Use it with `with`, which starts the boot. What the machine writes to its disk is lost at the end."""

    def __init__(self, switch: Network, number: int, folder: Path, *, has_real_time: bool) -> None:
        """The machine has the name and address of node `number`, and reaches nothing but `switch`. `folder`
        gets its console's log and temporary files.

        Without `has_real_time`, the machine's clock counts instructions, so that deadlines on it hold however
        slow the emulation is. That clock falls behind, which an API server outside would not tolerate.
        """
        self.name = f"node{number}"
        self.number = number
        self.address = network.address(number)
        self._switch = switch
        self._folder = folder
        self._has_real_time = has_real_time
        self._built = made_by("e2e/vm/build")
        self._console = folder / f"{self.name}-console.log"
        self._processes = ExitStack()

    def __enter__(self) -> VirtualMachine:
        self._switch.add_tap(self.name)
        self._qemu = self._start(*self._qemu_command())
        return self

    def __exit__(self, *_: object) -> None:
        self._processes.close()

    def log_in(self, user: str) -> Session:
        """Wait until the machine has booted, and return a session of `root` or `newcomer`.

        The session's commands share one connection, because each login takes seconds.
        """
        control = self._folder / f"{user}.ssh"
        control.unlink(missing_ok=True)
        ssh = ["ssh", "-F", "none", "-i", str(self._built / "root/root/.ssh/id_ed25519"), "-S", str(control)]
        for option in ("BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"):
            ssh += ["-o", option]
        ssh += ["-q", f"{user}@{self.address}"]

        end = time.monotonic() + TIMEOUT_S
        connection = None
        while not control.exists():
            if self._qemu.poll() is not None or time.monotonic() > end:
                raise RuntimeError(f"log in to {self.name}: it has not booted: {self._console_tail()}")
            if connection is None or connection.poll() is not None:
                connection = self._start(*ssh, "-M", "-N")
            time.sleep(2)

        # ssh joins its arguments with spaces, so they must be quoted for the remote shell.
        return Session(
            self.name, [*self._switch.enter, "bash", "-c", f'exec {shlex.join(ssh)} "${{*@Q}}"', "-"]
        )

    def reboot(self, root: Session) -> Session:
        """Let systemd shut the machine down and boot it again. Return a new session of root."""
        reboots = self._count_reboots()
        root.run("systemctl", "reboot", check=False)  # the connection may end before the command
        end = time.monotonic() + TIMEOUT_S
        while self._count_reboots() == reboots:
            if time.monotonic() > end:
                raise RuntimeError(f"reboot {self.name}: it has not shut down: {self._console_tail()}")
            time.sleep(1)
        return self.log_in("root")

    def _count_reboots(self) -> int:
        return self._console.read_bytes().count(b"reboot: Restarting system")  # the kernel's last line

    def _console_tail(self) -> str:
        return self._console.read_text(errors="replace")[-2000:] if self._console.exists() else ""

    def _qemu_command(self) -> list[str]:
        root = self._built / "root"
        for_networkd = f"""
            [Match]
            Driver=virtio_net
            [Network]
            Address={self.address}/{network.MACHINES.prefixlen}
            Gateway={network.CONTROL_PLANE}
        """
        credential = f"network.network.10-uplink:{b64encode(for_networkd.encode()).decode()}"

        # With norandmaps, QEMU translates a program once, and not for each process.
        kernel_options = "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps init_on_alloc=0"
        kernel_options += f" systemd.hostname={self.name} systemd.set_credential_binary={credential}"
        return [
            *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "4096"),
            *(() if self._has_real_time else ("-icount", "shift=0")),
            *("-nodefaults", "-display", "none", "-serial", f"file:{self._console}"),
            *("-kernel", f"{root}/vmlinuz", "-initrd", f"{root}/initrd.img", "-append", kernel_options),
            *("-drive", f"file={self._built}/disk,format=raw,if=virtio,snapshot=on"),
            *("-nic", f"tap,ifname={self.name},script=no,downscript=no,model=virtio-net-pci"),
            *("-device", "virtio-rng-pci"),
        ]

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a process in the switch's namespace. It runs until the end of the `with` block."""
        process = subprocess.Popen(
            [*_KILL_ON_PARENT_DEATH, *self._switch.enter, *command],
            stdin=subprocess.DEVNULL,
            env=os.environ | {"TMPDIR": str(self._folder)},  # for QEMU's changes to the disk
        )
        self._processes.enter_context(process)
        self._processes.callback(process.kill)
        return process
