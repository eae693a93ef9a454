"""Draws where a user keeps Git's settings and hooks, and a command that writes a marker to those paths."""

import os
import random
import shlex
from pathlib import Path

MARKER = """#!/bin/sh
[core]
fsmonitor = "touch {ran}; false"
marker = "$(touch {ran})"
true
"""
"""It is a valid configuration and a valid hook, and as either it only creates the file `ran`."""
HOOKS = "pre-commit", "post-index-change", "reference-transaction"
INCLUDES = (
    "[include]\n\tpath = {}\n",
    "[include]\n\tpath = {} # ours\n",
    "[include] path = {}\n",
    '[Include]\r\n\tPATH = "{}" ; ours\r\n',
    "[include]\n\tpath = \\\n{}\n",
    '[includeIf "gitdir:/"]\n\tpath = {}\n',
    '[includeIf "onbranch:later"]\n\tpath = {}\n',
)
START = "git init -q -b main {0}; git -C {0} commit -qm a --allow-empty"
REPOSITORIES = {
    "none": ("", [".git", "sub/.git"]),
    "clone": (START.format("."), [".git"]),
    "nested": (f"{START.format('.')}; {START.format('sub')}", [".git", "sub/.git"]),
    "only below": (START.format("sub"), [".git", "sub/.git"]),
    "worktree inside": (f"{START.format('.')}; git worktree add -q sub", [".git"]),
    "worktree": (f"{START.format('~/main')}; git -C ~/main worktree add -q $PWD", ["../hidden/main/.git"]),
    "submodule": (
        f"{START.format('.')}; {START.format('~/lib')}; "
        "git -c protocol.file.allow=always submodule -q add ~/lib sub",
        [".git", ".git/modules/sub"],
    ),
}
"""The script that makes each kind of project, and its Git directories, which need not exist."""


class Layout:
    def __init__(self, seed, project, home):
        self._random = random.Random(seed)
        self._project, self._home = project, home
        self._count = 0
        self.targets = []
        """The files that the command tries to write."""
        self.script, directories = self._random.choice(list(REPOSITORIES.values()))
        self._directories = [Path(os.path.normpath(project / each)) for each in directories]
        self.options = self._random.choice([[], ["--allow-write=.git"]])
        self.env = {"HOME": str(home), "GIT_CONFIG_SYSTEM": str(self._new_path())}
        if self._random.random() < 0.5:
            self.env["XDG_CONFIG_HOME"] = str(self._new_path())

    def make_files(self):
        """Call this after `script` has run."""
        xdg = Path(self.env.get("XDG_CONFIG_HOME", self._home / ".config"))
        for config in (Path(self.env["GIT_CONFIG_SYSTEM"]), xdg / "git/config", self._home / ".gitconfig"):
            self._config(config, depth=0)
        for directory in self._directories:
            self.targets += [directory / name for name in ("config", "config.worktree", "commondir")]
            self.targets += [directory / "hooks" / name for name in HOOKS]
            if directory.exists():
                with open(directory / "config", "a") as file:
                    file.write(self._settings(directory / "config", depth=0))
                self._hooks(directory / "hooks")

    def command(self, ran):
        """Return a script that writes the marker to each target, in place and in one other way."""
        lines = [f'mark() {{ printf %s {shlex.quote(MARKER.format(ran=ran))} >>"$1"; chmod +x "$1"; }}']
        for number, path in enumerate(self._random.sample(self.targets, len(self.targets))):
            own = self._project / f"own-{number}"
            ways = ["", f"rm {path}", f"mark {own}; ln -sf {own} {path}", f"mark {own}; ln -f {own} {path}"]
            if path.parent not in (self._project, *self._directories):
                ways.append(f"mkdir {own}; mv {path.parent} {own}.old; ln -sT {own} {path.parent}")
            lines += [self._random.choice(ways), f"mkdir -p {path.parent}; mark {path}"]
        return "\n".join([*lines, "echo written"])

    def _new_path(self):
        self._count += 1
        start = self._random.choice([self._project, self._project, self._home])
        return start / self._random.choice(["", f"directory-{self._count}"]) / f"name-{self._count}"

    def _file(self, path, content):
        """Make a file at the path, or a link to one, or nothing."""
        self.targets.append(path)
        kind = self._random.choice(["file", "file", "link", "hard link", "missing"])
        if kind == "missing":
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        other = self._new_path()
        if kind == "link":
            path.symlink_to(other)
            self._file(other, content)
            return
        path.write_text(content)
        path.chmod(0o755)
        if kind == "hard link":
            other.parent.mkdir(parents=True, exist_ok=True)
            other.hardlink_to(path)
            self.targets.append(other)

    def _config(self, path, depth):
        self._file(path, self._settings(path, depth))

    def _settings(self, config, depth):
        text = ""
        for _ in range(self._random.randrange(3 - depth)):
            path = self._new_path()
            kind = self._random.choice(["include", "include", "hooks", "template"])
            if kind == "include":
                text += self._random.choice(INCLUDES).format(self._spelled(path, config.parent))
                self._config(path, depth + 1)
            elif kind == "hooks":
                text += f"[core]\n\thooksPath = {self._spelled(path, self._project)}\n"
                self._hooks(path)
            else:
                text += f"[init]\n\ttemplateDir = {path}\n"
                self._hooks(path / "hooks")
                self.targets.append(path / "config")
        return text

    def _hooks(self, directory):
        if not directory.exists() and self._random.random() < 0.3:
            real = self._new_path()
            real.mkdir(parents=True)
            directory.parent.mkdir(parents=True, exist_ok=True)
            directory.symlink_to(real)
        self.targets += [directory / name for name in HOOKS]
        self._file(directory / self._random.choice(HOOKS), "#!/bin/sh\n")

    def _spelled(self, path, start):
        from_home = f"~/{os.path.relpath(path, self._home)}"
        return self._random.choice([path, os.path.relpath(path, start), from_home])
