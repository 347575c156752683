import pytest

from ecosystem.conftest import PROJECTS, install_python
from support.projects import SampleProject


@pytest.mark.parametrize("version", ["8.1.3", "9.0.4"])
def test_sphinx_documents_tasks_as_their_functions(tmp_path, version):
    with SampleProject(
        PROJECTS / "sphinx", tmp_path, install_python(f"sphinx-{version}", f"sphinx=={version}")
    ) as site:
        site.run("-m", "sphinx", "--fail-on-warning", "--builder", "text", ".", "out")
    assert [line.strip() for line in (tmp_path / "out/index.txt").read_text().splitlines()[2:] if line] == [
        'See "shop.add()".',
        "(task) shop.add(x: int, y: int = 1) -> int",
        "Add two numbers.",
        "shop.plain()",
        "Not a task.",
        "(task) shop.resize(path)",
        "Resize a photo.",
        "(task) shop.resize(path)",
        "Resize a photo.",
    ]
