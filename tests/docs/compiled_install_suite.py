"""The command of docs/stack/library.md that compiles the stack, with pip's isolation and the newest packages.

`make test-compiled` runs this file. It takes minutes, because it cannot use the wheel of `scripts/compile`.
"""

import pytest

from tests.docs.doc_blocks import ROOT, block
from tests.docs.fresh_install_suite import Shell

PAGE = "docs/stack/library.md"


@pytest.mark.timeout(1800)
def test_one_command_installs_the_compiled_stack(tmp_path):
    shell = Shell(tmp_path / "venv")
    shell.run(block(PAGE, "compile", "sh"), ROOT)

    module_file = shell.run("python -c 'import juneau.netstack.stack as m; print(m.__file__)'", tmp_path)
    assert module_file.endswith(".so\n")

    # PyPI refuses a wheel whose platform is only `linux`.
    [wheel_info] = tmp_path.glob("venv/lib/*/site-packages/juneau_net-*.dist-info/WHEEL")
    assert "-manylinux_" in wheel_info.read_text()

    (tmp_path / "hello.py").write_text(block(PAGE, "hello.py", "python"))
    assert shell.run("python hello.py", tmp_path) == "hello Ada at 10.7.0.2\n"
