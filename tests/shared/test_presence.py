"""Only a path that is really missing counts as missing, on every version of Python."""

import pytest

from decoupled_diloco.presence import exists, is_dir, is_file


@pytest.mark.parametrize(
    ("ask", "found"), [(exists, [".", "file"]), (is_file, ["file"]), (is_dir, ["."])]
)
def test_a_path_that_cannot_be_examined_is_an_error(ask, found, tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    names = ".", "file", "missing", "file/below", "loop", "nul\0"
    assert [x for x in names if ask(tmp_path / x)] == found
    with pytest.raises(OSError, match="too long"):
        ask(tmp_path / ("x" * 300))
