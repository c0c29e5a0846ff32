"""Scanning a folder, streaming it, and checking it out through the cache."""

import asyncio
import json
import tracemalloc

import pytest

from meshnode.errors import InvalidInput, TooLarge
from meshnode.shipping.bundle import File
from meshnode.shipping.collect_files import CHUNK_BYTES
from meshnode.shipping.disk_cache import DiskCache
from meshnode.shipping.project import Project, project_chunks, scan_project
from meshnode.shipping.project_cache import ProjectCache
from tests.meshnode.shipping.wheels import write_files

KEY = "sk-proj-Made0Up1Key2Number3abcdefghijklmnop"
PLAIN = "made0up1value2without3format"


class Source:
    def __init__(self, folder, files):
        self.folder, self.fetches = write_files(folder, files), 0
        self.project, _ = scan_project(folder)

    async def chunks(self):
        self.fetches += 1
        for chunk in project_chunks(self.folder, self.project):
            yield chunk


@pytest.mark.parametrize(
    "content",
    [
        f"export OPENAI_API_KEY={KEY}".encode(),
        json.dumps({"outputs": [f"the key:\n{KEY}"]}).encode(),
        f"key={KEY}".encode("utf-16"),
        b"\x80\x04 " + PLAIN.encode() + b"\x94",
        b" " * (CHUNK_BYTES - 9) + KEY.encode(),
        b" " * (CHUNK_BYTES - 9) + PLAIN.encode(),
        b"token = 'hf_" + b"aB3d" * 8 + b"'",
    ],
    ids=range(7),
)
def test_known_secret_is_withheld_in_any_file(tmp_path, content):
    write_files(tmp_path, {"tune.py": "", ".env": f"export SEARCH_TOKEN='{PLAIN}' # ours\n"})
    (tmp_path / "other").write_bytes(content)
    project, excluded = scan_project(tmp_path)
    assert ([one.path for one in project.files], excluded) == ([".env", "tune.py"], ["other"])
    assert (project.files[0].data, project.withheld) == (b"", ["SEARCH_TOKEN"])


def test_placeholders_and_ordinary_text_are_sent(tmp_path):
    text = "sk-your-key-0123456789abc sk-xxxxxxxxxxxxxxxxxxxxxxxxxx sk-1234567890 task-Number1-of-the-Benchmark2"
    text += " sk-learn-compatible-estimators-list AKIAIOSFODNN7EXAMPLE gpt-4o-mini-2024-07-18 Zm9v+AIza" + "aB3d" * 9
    write_files(tmp_path, {"tune.py": text, ".env": "MODEL=gpt-4o-mini-2024-07-18\nA_KEY=sk-your-key-0123456789abc"})
    assert [one.path for one in scan_project(tmp_path)[0].files] == [".env", "tune.py"]


def test_folder_over_the_limit_is_rejected_before_reading(tmp_path):
    with (tmp_path / "weights").open("wb") as file:
        file.truncate(2**30 + 1)
    with pytest.raises(TooLarge, match="1,024 MiB"):
        scan_project(tmp_path)


@pytest.mark.slow
async def test_large_folder_takes_flat_memory(tmp_path):
    (tmp_path / "a").mkdir()
    with (tmp_path / "a/weights").open("wb") as file:
        file.truncate(40 * 2**20)
    tracemalloc.start()
    try:
        source = Source(tmp_path / "a", {})
        await ProjectCache(tmp_path / "cache").checkout(source.project, source.chunks, tmp_path / "b")
        assert tracemalloc.get_traced_memory()[1] < 12 * 2**20
    finally:
        tracemalloc.stop()
    assert scan_project(tmp_path / "b")[0] == source.project


@pytest.mark.parametrize("content", ["b", "", "aa"])
def test_changed_file_is_not_sent(tmp_path, content):
    source = Source(tmp_path, {"a": "a"})
    (tmp_path / "a").write_text(content)
    with pytest.raises(InvalidInput, match="'a' changed"):
        next(project_chunks(tmp_path, source.project))


@pytest.mark.parametrize("content", ["", "line\n", "a" * (CHUNK_BYTES - 1) + "\n"], ids=["empty", "line", "chunk"])
def test_file_with_appended_lines_is_sent_as_it_was_scanned(tmp_path, content):
    source = Source(tmp_path, {"log.txt": content, "tune.py": "pass"})
    (tmp_path / "log.txt").write_text(content + "the project has 2 files\n")
    assert b"".join(project_chunks(tmp_path, source.project)).decode() == content + "pass"


def test_longer_file_with_other_lines_is_not_sent(tmp_path):
    source = Source(tmp_path, {"a": "a\n"})
    (tmp_path / "a").write_text("b\nc\n")
    with pytest.raises(InvalidInput, match="'a' changed"):
        next(project_chunks(tmp_path, source.project))


async def test_checkouts_are_private_and_fetched_once(tmp_path):
    source = Source(tmp_path / "source", {"tune.py": "one", "data/empty": "", "data/rows": "two"})
    await asyncio.gather(
        *(ProjectCache(tmp_path / "cache").checkout(source.project, source.chunks, tmp_path / name) for name in "ab")
    )
    (tmp_path / "a/tune.py").write_text("edited")
    await ProjectCache(tmp_path / "cache").checkout(source.project, source.chunks, tmp_path / "c")
    assert [scan_project(tmp_path / name)[0] for name in "bc"] == [source.project] * 2
    assert source.fetches == 1


async def test_damaged_cache_is_fetched_again(tmp_path):
    source, cache = Source(tmp_path / "source", {"tune.py": "one"}), ProjectCache(tmp_path / "cache")
    await cache.checkout(source.project, source.chunks, tmp_path / "a")
    next(tmp_path.glob("cache/*/content")).write_text("two")
    await cache.checkout(source.project, source.chunks, tmp_path / "b")
    assert (tmp_path / "b/tune.py").read_text() == "one"


@pytest.mark.parametrize(("path", "content"), [("a", b"b"), ("a", b""), ("a", b"aa"), ("../a", b"a")])
async def test_wrong_content_or_path_is_rejected_and_not_cached(tmp_path, path, content):
    digest = Source(tmp_path / "source", {"a": "a"}).project.files[0].digest

    async def chunks():
        yield content

    with pytest.raises(InvalidInput):
        await ProjectCache(tmp_path / "cache").checkout(Project([File(path, 1, digest)]), chunks, tmp_path / "out")
    assert not list(tmp_path.glob("cache/*"))
    assert not (tmp_path / "a").exists()


async def test_least_recently_used_entry_is_evicted_unless_in_use(tmp_path):
    async def build(path):
        (path / "data").write_bytes(bytes(10))

    async def use(*names):
        for name in names:
            async with DiskCache(tmp_path, 30).entry(name, build):
                await asyncio.sleep(0.02)  # file times advance in ticks

    async with DiskCache(tmp_path, 30).entry("held", build):
        await use("a", "b", "a", "c")
        assert {path.parent.name for path in tmp_path.glob("*/data")} == {"held", "a", "c"}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_checkout_has_the_folders_and_links_but_no_ignored_file(tmp_path, encoding):
    folder = write_files(tmp_path / "a", {"data/x": "1", "out/plots/old.png": "", ".git/refs/x": ""})
    (folder / ".gitignore").write_text("out/\n", encoding, newline="\r\n")
    (folder / "empty").mkdir()
    links = {"data/up": "..", "latest": "out/plots", "next": "out/new", "same": "data/x"}
    for path, target in links.items():
        (folder / path).symlink_to(folder / target if path == "latest" else target)
    project, _ = scan_project(folder)

    async def chunks():
        for chunk in project_chunks(folder, project):
            yield chunk

    await ProjectCache(tmp_path / "cache").checkout(project, chunks, copy := tmp_path / "b")
    assert {path: str((copy / path).readlink()) for path in links} == links
    assert sorted(one.name for one in copy.iterdir()) == ["data", "empty", "latest", "next", "out", "same"]
    assert list((copy / "latest").iterdir()) == []


@pytest.mark.parametrize("fields", [{"folders": ["../x"]}, {"links": {"a": "/etc"}}, {"links": {"../a": "b"}}])
def test_folders_and_links_must_stay_in_the_project(fields):
    with pytest.raises(InvalidInput, match="cannot send the path"):
        Project([], **fields).check()


async def test_a_nearly_full_disk_evicts_only_unused_entries(tmp_path, monkeypatch):
    source, cache = Source(tmp_path / "source", {"tune.py": "one"}), ProjectCache(tmp_path / "cache")
    async with cache.temporary_folder() as used:
        await cache.checkout(source.project, source.chunks, used)
        monkeypatch.setattr("meshnode.shipping.disk_cache.is_nearly_full", lambda _: True)
        cache.trim()
        assert [one.name for one in tmp_path.glob("cache/*/*")] == ["tune.py"]
