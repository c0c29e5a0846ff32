"""Writes a host's jobs in the current directory: masked and shared responses, kept files, saved keys and a backup.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
"""

import asyncio
import hashlib
import json
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import httpx

import meshnode
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.host.saved_mesh import SavedMesh
from meshnode.models.embedded.server import running

SAVED_KEYS = {"OPENAI_API_KEY": "made-up-key-for-compatibility-tests"}
SCRIPT = """
import datetime, json, os, pathlib, sys, urllib.request

def ask(text):
    body = json.dumps({"model": "small", "messages": [{"role": "user", "content": text}]}).encode()
    return json.load(urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body))["id"]

with open("attempts", "a") as file:
    file.write("x")
data = pathlib.Path("data.txt").read_text()
print([ask(f"It is {datetime.datetime.now().isoformat()}."), ask(data), *map(ask, sys.argv[1:])])
pathlib.Path("result.txt").write_text(data.upper())
sys.exit("fails once" in sys.argv and os.path.getsize("attempts") == 1)
"""


@asynccontextmanager
async def host_in(folder, scratch):
    """Yield the node whose data is in `folder`, with the project in `scratch`."""
    (scratch / "project").mkdir()
    (scratch / "project/job.py").write_text(SCRIPT)
    (scratch / "project/data.txt").write_text(" ".join(f"word{number}" for number in range(700)))
    async with running() as model:
        paths = {"data_dir": folder / "data", "key_file": folder / "mesh.key", "accept_apps": scratch / "apps"}
        config = meshnode.Config(name="host", port=0, workers=1, models={"small": {"base": model.base}}, **paths)
        async with meshnode.Node(config) as node:
            yield node


async def content_of(job):
    """Return what a user can read of a job that has ended."""
    result = await job.wait(120)
    return {
        "exit_code": result.exit_code,
        "log": "".join([text async for text in job.logs()]),
        "files": [one.path for one in result.files],
        "content": digest([data async for data in job.stored.result_contents()]),
        "responses": digest([row.outcome async for page in job.stored.responses() for row in page]),
    }


def digest(pieces):
    return hashlib.sha256(b"".join(pieces)).hexdigest()


async def write(scratch):
    """Write the data, and return what the release reports about it, and its backup."""
    save_keys(Path("mesh.key"), KeyFile((make_key(),)))
    SavedMesh(Path(), {"name": "host"}, variables=SAVED_KEYS).save()
    async with host_in(Path(), scratch) as node:
        jobs, options = {}, {"folder": scratch / "project", "by": "me", "keep": ["attempts"]}
        for name, words, reuse in (("first", [], None), ("second", ["more"], "first"), ("kept", ["fails once"], None)):
            jobs[name] = await content_of(await node.jobs.submit(["job.py", *words], name=name, reuse=reuse, **options))
        async with httpx.AsyncClient(trust_env=False, headers={"Authorization": f"Bearer {node.token}"}) as client:
            return jobs, (
                await client.get(f"http://{node.ready['http']}/backup", timeout=60)
            ).raise_for_status().content


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        reported, backup = asyncio.run(write(Path(directory)))
    Path("told.json").write_text(json.dumps(reported, indent=1) + "\n")
    Path("backup").write_bytes(backup)
