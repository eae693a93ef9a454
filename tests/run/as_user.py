"""`as_user.py UID FOLDER:… CMD...`: run a command as a user who can reach juneau and these folders.

The checkout and pytest's folders may lie below directories that only root can enter.
"""

import os
import sys
from pathlib import Path

import juneau
from juneau.linux.user import NOBODY, User
from juneau.run.sandbox.privileges import reveal

user, cwd = User.of(int(sys.argv[1]), NOBODY), os.getcwd()
python = sys.prefix, sys.base_prefix, *sys.path, *juneau.__path__
paths = (Path(each).resolve() for each in (*python, *sys.argv[2].split(":")))
reveal([each for each in paths if each.exists()], user)
os.chdir(cwd)
user.become()
os.environ["HOME"] = f"/home/{user.uid}"
os.execvp(sys.argv[3], sys.argv[3:])
