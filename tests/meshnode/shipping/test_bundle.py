"""Path validation and size limits of a push."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.errors import InvalidInput, TooLarge
from meshnode.shipping.bundle import MAX_BYTES, MAX_FILES, File, check, check_path, digest_of, file_of


@pytest.mark.parametrize(
    ("path", "why"),
    [
        ("../app.py", "'..' is not a valid name"),
        ("a/../../app.py", "'..' is not a valid name"),
        ("/etc/passwd", "is absolute"),
        ("C:/app.py", "are reserved"),
        ("C:app.py", "are reserved"),
        ("a\\..\\app.py", "are reserved"),
        ("", "1 to 1,000 bytes"),
        ("a//b", "'' is not a valid name"),
        ("a/", "'' is not a valid name"),
        ("./a", "'.' is not a valid name"),
        ("a\0b", "control character"),
        ("a\nb", "control character"),
        ("nul", "a device"),
        ("lib/COM1.txt", "a device"),
        ("app.py.", "trailing dot or space"),
        ("a /b", "trailing dot or space"),
        ("x" * 256, "255 bytes"),
        ("x/" * 600 + "x", "1,000 bytes"),
        ("\ud800", "UTF-8"),
    ],
)
def test_unsafe_path_is_rejected(path, why):
    with pytest.raises(InvalidInput, match=why):
        check_path(path)


@pytest.mark.parametrize(
    "path", ["app.py", "lib/prompts/qa.txt", "Grüße/日本.txt", ".streamlit/x", "console.py", "a b.txt"]
)
def test_ordinary_path_is_accepted(path):
    check_path(path)


@given(
    st.lists(st.sampled_from(["a", "..", ".", "", "b.txt", "/", "~", "$HOME"]), min_size=1, max_size=5).map("/".join)
)
def test_no_path_that_passes_leaves_its_folder(path):
    import os.path

    try:
        check_path(path)
    except InvalidInput:
        return
    assert os.path.normpath(os.path.join("/srv/app", path)).startswith("/srv/app/")


@pytest.mark.parametrize(
    ("paths", "why"),
    [
        (["App.py", "app.py"], "collide on some file systems"),
        (["lib/a.py", "Lib/b.py"], "collide on some file systems"),
        (["é", "e\u0301"], "collide on some file systems"),
        (["a", "a"], "is listed twice"),
        (["a", "a/b"], "can't be a file and hold"),
        ([], "no file"),
    ],
)
def test_colliding_names_are_rejected(paths, why):
    with pytest.raises(InvalidInput, match=why):
        check([file_of(path, b"") for path in paths])


def test_too_many_and_too_large_are_refused():
    with pytest.raises(TooLarge, match="5,000 files"):
        check([File(f"{number}", 0, b"") for number in range(MAX_FILES + 1)])
    with pytest.raises(TooLarge, match="32 MiB"):
        check([File("a", MAX_BYTES, b""), File("b", 1, b"")])


def test_digest_covers_content_names_and_modes_but_not_order():
    one, other = file_of("a", b"1"), file_of("b", b"2")
    assert digest_of([one, other]) == digest_of([other, one])
    versions = [[one], [other], [file_of("a", b"2")], [file_of("a", b"1", executable=True)], [one, other]]
    assert len({digest_of(files) for files in versions}) == len(versions)
