"""Pushes and rolls back apps that are given as text."""

from meshnode import Config, Node
from meshnode.optimization.promotion import checked_promotion
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy import sender


async def push(node, files, state=None, *, on=(), tags=None, **options):
    """state: that of the program `qa`."""
    files = {"app.py": files} if isinstance(files, str) else files
    states = [] if state is None else [await checked_promotion(node.mesh, "qa", state, "file")]
    sent = [file_of(path, text.encode()) for path, text in files.items()]
    return await sender.push(node.mesh, sent, on, tags or {}, states=states, **options)


def roll_back(node, **options):
    return sender.roll_back(node.mesh, options.pop("on", ()), {}, **options)


async def start_with_own_app(lab, source, monkeypatch):
    """Start the host `a`, which accepts apps, with this app."""
    (lab.folder / "app.py").write_text(source)
    monkeypatch.chdir(lab.folder)
    places = {"key_file": lab.folder / "mesh.key", "accept_apps": lab.folder / "a"}
    node = lab.nodes.running["a"] = Node(Config(name="a", app="app:app", port=0, http=False, workers=1, **places))
    await node.start()
    return node
