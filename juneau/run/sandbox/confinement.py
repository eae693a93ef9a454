"""Decides what the command sees and may change, and expresses that as arguments for bubblewrap.

The command can write to its working directory, and the user will run it there again. So every path that an
option names may have been created, or replaced by a symbolic link, by the command of an earlier run. If we
followed such a link, the command would choose what the next run mounts or hides.

`Confinement` therefore works on real paths, which it collects in `paths`. A path behind a symbolic link is
accepted only if its target has the same access anyway. Each writable directory above a mount becomes a mount
point too, so that the command cannot rename it. A Git repository is read-only unless --allow-write names
its `.git`, and its hooks and configuration are read-only even then. `git.check` handles what no mount can.

A change must keep this rule: no file that the command can write may give a later run more access. Where that
cannot be ensured, refuse to start or warn. SECURITY.md lists the promises.

Unix sockets are refused by default, because a read-only mount does not keep the command from connecting to a
daemon's socket.

The working directory appears at its real path. If `$PWD` contains a symbolic link, that path appears only
with `--allow-write "$PWD"`.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from juneau.linux import seccomp
from juneau.linux.user import NOBODY, User
from juneau.run import RunError, git
from juneau.run.git.config import Reader
from juneau.run.git.sources import Sources
from juneau.run.sandbox import environment, home
from juneau.run.sandbox.paths import SYSTEM, SYSTEM_PATH, Access, Paths, callers_home, is_direct

_KERNEL: Final = (Path("/proc"), Path("/sys"), Path("/dev"))
_TEMPORARY: Final = (Path("/tmp"), Path("/var/tmp"), Path("/dev/shm"))
_GIT: Final = Path(".git")
_RUN_BY_GIT: Final = (Path("hooks"), Path("config"))
_MOST_PATHS: Final = 500
"""bubblewrap takes at most 9,000 arguments, and needs time in the square of the number of mounts."""

_Mounts: TypeAlias = dict[Path, tuple[str | Path, ...]]
"""A map from each mount point in the sandbox to bubblewrap's arguments for that mount, without the last one,
which is the mount point itself. An example value is `("--ro-bind", source)`.
"""


class Files(NamedTuple):
    """The paths of --allow-read, --allow-write, --hide, --home and --profile as the user has written them,
    before symbolic links are resolved.
    """

    readable: Sequence[Path] = ()
    writable: Sequence[Path] = ()
    hidden: Sequence[Path] = ()
    home: Path | None = None
    optional: Collection[Path] = ()
    """The paths in `readable` and `hidden` that only a profile names. A project need not have them."""
    profiles: Sequence[Path] = ()


class Confinement:
    def __init__(self, files: Files, env: Sequence[str], *, unix_sockets: bool, user: str = "") -> None:
        """Check the options, and plan the sandbox for the current working directory. Raises ValueError if an
        option is invalid or unsafe, or bubblewrap is missing, and RunError if Git's settings are unreadable.

        `env` has the values of --env. `user` is the name or id of --user, or "" for the default.
        """
        count = len({*files.readable, *files.writable, *files.hidden})
        if count > _MOST_PATHS:
            raise ValueError(
                f"--allow-read, --allow-write and --hide have {count} paths, but at most {_MOST_PATHS} are"
                " allowed (name directories in place of their files)"
            )
        self.user = _user(user)
        self.unix_sockets = unix_sockets
        try:
            self.cwd = Path.cwd()
        except OSError as error:
            raise ValueError(f"working directory: {error.strerror}") from None
        self.paths = Paths()
        self.links: dict[Path, Path] = {}
        """The symbolic links to create in the sandbox, each with its target, which is visible there."""
        self.home = Path(os.path.realpath(files.home)) if files.home else None
        """The real path of the directory of --home on the machine, or None without that option."""
        self.profiles = files.profiles
        self.warnings: list[str] = []
        self.missing: list[Path] = []
        """The paths that a profile would let the command read, but that do not exist, and that the command
        cannot create. They are named in a hint if the command exits with 127 (not found).
        """
        self._may_be_planted: set[Path] = set()
        """The read-only or hidden entries of `paths` whose absence would not keep a run from starting. The
        command of an earlier run may therefore have created them.
        """
        self.opened: set[Path] = set()
        """The paths of --allow-write that contain no symbolic link."""
        self.may_commit = _GIT in files.writable
        """Whether --allow-write opens a Git repository."""
        self.inputs: dict[int, Path] = {}
        """The real paths of the files that the command gets through a read-only mount, by descriptor."""

        missing = [each for each in files.readable if each in files.optional and not os.path.lexists(each)]
        self._show(files, missing)
        self.git = Sources(Reader(self.with_home(), self.user))
        self._protect_repositories(files)
        self._apply_profile_in_repositories(files)
        for given in missing:
            self._do_without(given)
        files = self._with_hidden_of_repositories(files)
        if files.home is not None:  # --hide must find in the first run what it finds in later ones
            home.create(self._checked_home(files.home), self.user)
        for given in files.hidden:
            self._hide(given, files)
        for given in files.hidden:
            self._check_hidden(given)
        if files.home is not None:
            self._choose_home(files.home)

        self.env = {"PATH": SYSTEM_PATH, "PWD": str(self.cwd), "HOME": self.user.home}
        self.env |= {"USER": self.user.name, "LOGNAME": self.user.name}
        self.env |= environment.kept_variables(self.paths)
        self.env |= environment.of_activated(self.paths, SYSTEM_PATH)
        self.env |= map(_variable, env)
        bwrap = shutil.which("bwrap", path=SYSTEM_PATH)
        if bwrap is None:
            raise ValueError("confine the command: bwrap not found (apt install bubblewrap)")
        self.bwrap = bwrap
        seccomp.for_command(unix_sockets=unix_sockets)  # fails early on an unsupported CPU architecture

    def _show(self, files: Files, missing: Collection[Path]) -> None:
        # `.git` stands for the repository in every layout, so it need not be a directory here.
        writable = [each for each in files.writable if each != _GIT or os.path.isdir(each)]
        named = [("--allow-write", each, Access.WRITE) for each in writable]
        named += [("--allow-read", each, Access.READ) for each in files.readable if each not in missing]
        for option, given, access in named:
            real = _real(option, given)
            if is_direct(given):
                self.paths[real] = access
                if access is Access.WRITE:
                    self.opened.add(real)
                if given in files.optional and ".git" in given.parts:
                    self._may_be_planted.add(real)
        if self.cwd not in self.paths:
            self.paths[_real("working directory", self.cwd)] = Access.WRITE
            if any(each.resolve().is_relative_to(self.cwd) for each in (*self._homes(), *_TEMPORARY)):
                cause = "it has your home directory or other programs' temporary files"
                raise ValueError(
                    f"working directory {self.cwd}: {cause} (choose another, or add --allow-write .)"
                )
        for option, given, access in named:
            if not is_direct(given):
                self._follow(option, given, access)

    def _protect_repositories(self, files: Files) -> None:
        """Make read-only what Git would obey everywhere, and in each repository around a writable directory.
        The innermost repository is not enough, because the command of an earlier run may have created it.
        """
        obeyed = self.git.of_caller()
        around_cwd = git.tops(self.cwd)
        tops = [*around_cwd, *(top for path in sorted(self.opened) for top in git.tops(path))]
        for top in dict.fromkeys(tops):
            may_commit = git.main_of(top) in self.opened
            may_commit |= _GIT in files.writable and top in around_cwd
            self.may_commit |= may_commit
            for inner in _RUN_BY_GIT if may_commit else (Path(), *_RUN_BY_GIT):
                obeyed += self.git.counterparts(top, inner)
        for path in dict.fromkeys(obeyed):
            if Path(os.path.realpath(path)) not in self.opened:
                self._make_read_only(path)

    def _apply_profile_in_repositories(self, files: Files) -> None:
        """Apply a profile's read-only paths also in worktrees, submodules and subdirectories, because a
        profile is written for the top of a plain clone.
        """
        for top in git.tops(self.cwd):
            for given in files.readable:
                if given.parts[:1] == (".git",):
                    for path in self.git.counterparts(top, given.relative_to(".git")):
                        if path != self.cwd / given:
                            self._restrict(path)
                elif _is_of_project(given, files) and top != self.cwd and os.path.lexists(top / given):
                    self._restrict(top / given)

    def _make_read_only(self, path: Path) -> None:
        """Make a path read-only in the sandbox, if it exists, is writable there, and does not contain the
        working directory. An invisible path stays invisible.
        """
        real = Path(os.path.realpath(path))
        if os.path.exists(real) and self.paths.is_writable(real) and not self.cwd.is_relative_to(real):
            self.paths[real] = Access.READ
            self._may_be_planted.add(real)

    def _restrict(self, path: Path) -> None:
        """Make a path that a profile protects read-only. Add a warning if that is impossible."""
        self._make_read_only(path)
        real = Path(os.path.realpath(path))
        warning = ""
        if not os.path.exists(real):
            if self.paths.can_change(path):
                warning = f"{str(path)!r} does not exist, so the command can create it"
        elif self.paths.is_writable(real):
            warning = f"{str(path)!r} stays writable, because it has the working directory"
        if self.paths.can_redirect(path):
            warning = f"the command can replace the symbolic link to {str(path)!r}"
        if warning and warning not in self.warnings:
            self.warnings.append(warning)

    def _with_hidden_of_repositories(self, files: Files) -> Files:
        """Return `files` with more hidden paths: if the working directory is a subdirectory of a repository,
        a relative path that a profile hides, such as `.env`, is also hidden at the repository's top.
        """
        relative = [given for given in files.hidden if _is_of_project(given, files)]
        above = [top / given for top in git.tops(self.cwd) if top != self.cwd for given in relative]
        found = [path for path in above if os.path.lexists(path) and not self.cwd.is_relative_to(path)]
        return files._replace(hidden=[*files.hidden, *found])

    def _homes(self) -> list[Path]:
        """Return the home directory of the command's user and, if it exists, the caller's HOME, which often
        differs in CI jobs and containers.
        """
        homes = [Path(self.user.home)]
        callers = callers_home()
        if os.path.isabs(callers) and os.path.isdir(callers):
            homes.append(Path(callers).resolve())
        return homes

    def _follow(self, option: str, link: Path, access: Access) -> None:
        """Make `link`, a path of the command-line option `option` that leads through a symbolic link, visible
        in the sandbox.

        The link gives no access that its target lacks, because the command of an earlier run may have made
        it. So raise ValueError unless the target has `access` anyway, or is itself named as writable.
        """
        target = _real(option, link)
        name = Path(os.path.abspath(link))
        is_named_writable = self.paths.get(target) is Access.WRITE
        if self.paths.access(target) is not access and not is_named_writable:
            raise ValueError(_leads_elsewhere(option, link))
        if not self.paths.shows(name):
            self.links[name] = target
        elif (
            access is Access.READ and self.paths.is_writable(target.parent) and self.paths.can_redirect(link)
        ):
            self.warnings.append(f"--allow-read {link}: the command can replace the symbolic link")

    def _do_without(self, missing: Path) -> None:
        _refuse_shell_syntax("--allow-read", missing)
        if not self.paths.can_change(missing):
            self.missing.append(missing)
        elif ".git" not in missing.parts:
            raise ValueError(f"--allow-read {missing}: it does not exist, and the command could create it")
        elif missing.parent.is_file() and is_direct(missing.parent):  # it names a worktree's repository
            self.paths[missing.parent.resolve()] = Access.READ
        else:
            self.warnings.append(f"{missing} does not exist, so the command can create it")

    def _hide(self, given: Path, files: Files) -> None:
        if not os.path.lexists(given):
            _refuse_shell_syntax("--hide", given)
            if given not in files.optional:
                self.warnings.append(f"--hide {given}: it does not exist")
            return
        real = Path(os.path.realpath(given))
        if self.cwd.is_relative_to(real):
            raise ValueError(f"--hide {given}: it has the working directory")
        if real.is_relative_to("/proc") or real.is_relative_to("/dev"):
            raise ValueError(f"--hide {given}: the sandbox has a /proc and a /dev of its own")
        if self.paths.shows(real) and os.path.exists(real) and not self.paths.can_redirect(given):
            if self.paths.is_writable(real):
                self._may_be_planted.add(real)
            self.paths[real] = Access.HIDDEN

    def _check_hidden(self, given: Path) -> None:
        """Raise ValueError if a path of --hide leads to a visible file through a symbolic link that the
        command can replace. The next run could then hide another file.
        """
        if self.paths.can_redirect(given) and self.paths.shows(Path(os.path.realpath(given))):
            raise ValueError(_leads_elsewhere("--hide", given))

    def _checked_home(self, given: Path) -> Path:
        directory = Path(os.path.realpath(given))
        usual = Path(self.user.home)
        _refuse_shell_syntax("--home", given)
        if not is_direct(given):
            raise ValueError(
                f"--home {given}: a symbolic link leads to {str(directory)!r} (name that instead)"
            )
        if any(map(directory.is_relative_to, _KERNEL)):
            raise ValueError(f"--home {given}: it would expose the machine's processes or devices")
        if usual in self.paths:
            raise ValueError(f"--home {given}: the command also sees {usual}, where it would be mounted")
        # If the directory had one of these, the command would see private files, or reach a path in two ways.
        for path in (*self._homes(), *_TEMPORARY, *SYSTEM, *self.paths):
            if path.is_relative_to(directory):
                raise ValueError(f"--home {given}: it has {path} (choose a directory for this purpose alone)")
        return directory

    def _choose_home(self, given: Path) -> None:
        directory = self._checked_home(given)  # now also against the hidden paths
        if self.paths.is_writable(directory):
            self.paths[directory] = Access.WRITE  # a mount point cannot be replaced

    def with_home(self) -> Paths:
        """Return a copy of `paths` in which the machine's directory of --home is writable."""
        return Paths(self.paths if self.home is None else self.paths | {self.home: Access.WRITE})

    def for_guard(self) -> Paths:
        """Return a copy of `paths` for `WriteGuard`, which keeps juneau's own process from using files that
        the command can change. In the copy, the directory of --home is writable, and so is every path that
        the command of an earlier run with these options may have created.
        """
        found = self.with_home()
        return Paths({path: access for path, access in found.items() if path not in self._may_be_planted})

    def protect_input(self, number: int, path: Path, found: os.stat_result) -> None:
        """Plan a read-only mount for the file at `path`, which the command gets as the descriptor `number`,
        and whose status is `found`. Through /proc/self/fd, the command could open the caller's descriptor
        again for writing, but a descriptor from a read-only mount stays read-only.
        """
        may_write = found.st_uid == self.user.uid or found.st_mode & 0o022
        if may_write and not self.paths.is_writable(path):
            self.inputs[number] = path

    def protect(self, path: Path) -> None:
        """Make the path read-only in the sandbox, if it is writable there."""
        if self.paths.is_writable(path):
            self.paths[path] = Access.READ

    def prepare_home(self) -> None:
        """In the directory of --home, create the mount points and symbolic links for the sandbox's paths
        below `~`. Do nothing without --home.

        Call this as the command's user. Raises RunError if that user cannot write there, or another entry is
        in the way.
        """
        if self.home is None:
            return
        if not os.access(self.home, os.R_OK | os.W_OK | os.X_OK):
            raise RunError(f"--home {self.home}: user {self.user.name} cannot write there (try chown)")
        for path in self._in_home(self.paths):
            home.make_mount_point(self.home, path.relative_to(self.user.home), is_file=not path.is_dir())
        for name in self._in_home(self.links):
            home.make_link(self.home, name.relative_to(self.user.home), self.links[name])

    def _in_home(self, paths: Collection[Path]) -> list[Path]:
        """Return those of `paths` that lie below the home directory of the command's user, with no other
        mount of the sandbox in between.
        """
        found = []
        for path in paths:
            if Path(self.user.home) in path.parents:
                between = path.parents[: path.parents.index(Path(self.user.home))]
                if self.paths.keys().isdisjoint(between):
                    found.append(path)
        return found

    def mounts(self, files: Mapping[str, int]) -> Iterator[str | Path]:
        """Yield bubblewrap's arguments for all mounts.

        `files` maps paths in the sandbox to descriptors with the content of a read-only file at that path.
        """
        mounts: _Mounts = {}
        for path in filter(Path.exists, SYSTEM):
            if path.is_symlink():
                mounts[path] = "--symlink", path.readlink()
            else:
                mounts[path] = "--ro-bind", path
        mounts |= dict.fromkeys((Path(self.user.home), *_TEMPORARY), ("--perms", "1777", "--tmpfs"))
        mounts |= self._named_mounts()
        mounts |= {name: ("--symlink", target) for name, target in self.links.items()}
        mounts |= {Path(name): ("--perms", "0444", "--ro-bind-data", str(fd)) for name, fd in files.items()}
        mounts |= {input_path(number): ("--ro-bind", path) for number, path in self.inputs.items()}
        if self.home is not None:
            self._mount_home(self.home, mounts)

        yield from ("--proc", "/proc", "--dev", "/dev")
        made = set(mounts)
        for path in sorted(mounts):
            for parent in reversed(path.parents[:-1]):  # those that are missing: in a tmpfs
                if parent not in made:
                    made.add(parent)
                    yield from ("--perms", "1777", "--dir", parent)
            yield from (*mounts[path], path)
        for path in filter(Path.is_dir, self.paths.hidden()):
            yield from ("--remount-ro", path)

    def _named_mounts(self) -> _Mounts:
        mounts: _Mounts = {}
        for path, access in self.paths.items():
            # Otherwise the command could rename a directory above the path, and put another one there.
            mounts |= {above: ("--bind", above) for above in path.parents if self.paths.is_writable(above)}
            if access is Access.WRITE:
                mounts[path] = "--bind", path
            elif access is Access.READ:
                mounts[path] = "--ro-bind", path
            else:
                mounts[path] = ("--tmpfs",)
        return mounts

    def _mount_home(self, directory: Path, mounts: _Mounts) -> None:
        for name in self._in_home(self.links):
            del mounts[name]
        mounts[Path(self.user.home)] = "--bind", directory
        for path in self._in_home(self.paths):  # no link can take the place of a mount point
            for above in path.relative_to(self.user.home).parents:
                mounts[self.user.home / above] = "--bind", directory / above


def input_path(number: int) -> Path:
    """Return the mount point in the sandbox of the file behind the descriptor `number`."""
    return Path(f"/dev/.input-{number}")


def _is_of_project(given: Path, files: Files) -> bool:
    """Return whether only a profile names this path, relative to and below the working directory."""
    is_below = bool(given.parts) and not given.is_absolute() and ".." not in given.parts
    return is_below and given in files.optional


def _chosen_uid(given: str) -> int:
    """Return the uid that `given`, the value of --user, names. If it is "", return the caller's uid, which
    for root is SUDO_UID if that is set.

    Raises ValueError if the user is unknown, --user names root, or a caller other than root names another
    user.
    """
    if given:
        name = given
        with suppress(KeyError, ValueError):
            name = str(pwd.getpwnam(given).pw_uid)
    elif os.geteuid():
        name = str(os.geteuid())
    else:
        name = os.environ.get("SUDO_UID", "0")
    if not re.fullmatch("[0-9]{1,10}", name) or int(name) >= 2**32 - 1:  # that is -1, which changes no id
        if given:
            raise ValueError(f"--user {given!r}: no such user")
        raise ValueError(f"SUDO_UID {name!r}: not a user id")
    uid = int(name)
    if given and uid == 0:
        raise ValueError(f"--user {given}: the command never runs as root")
    if os.geteuid() not in (0, uid):
        raise ValueError(f"--user {given}: only root can choose another user")
    return uid


def _user(given: str) -> User:
    """Return the user that runs the command. Raises ValueError if that user is unknown or not allowed.

    `given` is the name or id of --user, or "" for the caller. Under sudo, the caller is the user who has
    called sudo. If the caller is root itself, the user is nobody.
    """
    uid = _chosen_uid(given)
    if os.geteuid():
        user = User.of(uid, os.getegid())
        try:
            pwd.getpwuid(user.uid)
        except KeyError:  # as in many containers
            user = user._replace(home=os.environ.get("HOME", user.home))
    else:
        user = User.of(uid or NOBODY)
    home = Path("/", user.home).resolve()
    if home == home.parent or any(map(home.is_relative_to, SYSTEM + _KERNEL)):
        home = Path("/home", user.name)
    return user._replace(gid=user.gid or NOBODY, home=str(home))


def _refuse_shell_syntax(option: str, given: Path) -> None:
    """Raise ValueError if a missing path has a pattern, `~` or a variable that no shell has expanded.

    Otherwise the option would silently have no effect.
    """
    for path in (given, *given.parents):
        if os.path.lexists(path):
            return
        if re.search(r"[*?]|\[.+\]|\{.*,.*\}", path.name):
            raise ValueError(f"{option} {given}: patterns are not supported (name each file)")
        if re.search(r"^~|\$[\w{(]", path.name):
            raise ValueError(f"{option} {given}: {path.name} is not expanded here (write the full path)")


def _leads_elsewhere(option: str, link: Path) -> str:
    target = os.path.realpath(link)
    return f"{option} {link}: a symbolic link leads to {target!r} (name that too, if you mean it)"


def _real(what: str, given: Path) -> Path:
    try:
        path = Path(os.path.realpath(given, strict=True))
    except OSError as error:
        raise ValueError(f"{what} {given}: {error.strerror}") from None
    if path == path.parent or any(map(path.is_relative_to, _KERNEL)):
        raise ValueError(f"{what} {given}: it would expose the machine's processes or devices")
    return path


def _variable(given: str) -> tuple[str, str]:
    name, has_value, value = given.partition("=")
    if not (name.isascii() and name.isidentifier()):
        raise ValueError(f"--env {name!r}: allowed NAME or NAME=VALUE, with letters, digits and _ in NAME")
    if not has_value and name not in os.environ:
        raise ValueError(f"--env {name}: not set (sudo removes it without --preserve-env={name})")
    return name, value if has_value else os.environ[name]
