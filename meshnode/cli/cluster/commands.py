"""The `cluster` commands, which run several local nodes as processes or Docker containers."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_status, print_table
from meshnode.cli.connection.http_client import get
from meshnode.cli.monitoring.dashboard import sign_in_link
from meshnode.core.host.local_cluster import cluster_stand_in
from meshnode.core.host.node_registry import find
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.text.counts import counted
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import MeshError

if TYPE_CHECKING:
    from meshnode.cli.cluster.setup import Setup

DEFAULT_NODES = 3

docker_option = click.option("--docker", "in_docker", is_flag=True, help="Use containers instead of processes.")
project_option = click.option(
    "--project",
    metavar="NAME",
    default="meshnode",
    help="With --docker: the container name prefix [meshnode].",
)


@click.group()
def cluster() -> None:
    """Run several nodes on this machine, to try things out."""


@cluster.command()
@click.option(
    "-n",
    "--nodes",
    "count",
    metavar="N",
    type=click.IntRange(1, 64),
    help="How many nodes [3, or more if the cluster has more].",
)
@click.option("--accept-apps", is_flag=True, help="Run jobs and pushed apps, as you.")
@click.option(
    "--provider",
    "providers",
    metavar="VENDOR",
    multiple=True,
    help="Offer all of a vendor's models, with the key in its usual variable; repeatable.",
)
@click.option("--stand-in", is_flag=True, help="Offer the built-in stand-in model in place of OpenAI's models.")
@click.option("--app", metavar="MODULE:ATTR", help="The app each node runs, from the current directory.")
@click.option("--workers", metavar="N", type=int, help="Worker processes of each node [1].")
@click.option(
    "--port",
    metavar="N",
    type=click.IntRange(0, 65530),
    default=0,
    help="The first node's base port; its dashboard is at N+5. 0 picks free ports [0].",
)
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Keep each node's state in DIR/NAME, also after later commands without this flag.",
)
@docker_option
@click.option("--image", metavar="IMAGE", default="meshnode", help="With --docker: the image to run [meshnode].")
@project_option
@json_option
def up(count: int | None, in_docker: bool, image: str, project: str, as_json: bool, **given: Any) -> None:
    """Start nodes until N are running.

    After `down`, all nodes return with their data. One that has died also keeps its flags. Running nodes restart only
    if --accept-apps, --provider, --stand-in or a provider's key is new.
    """
    from meshnode.cli.cluster import launch
    from meshnode.testing import containers as cluster_containers

    flags = launch.Flags(**given)
    if in_docker and flags.data_dir is not None:
        raise click.UsageError("--data-dir is for processes; a container keeps its state in a volume")
    if in_docker and (flags.accept_apps or flags.providers or flags.stand_in):
        raise click.UsageError(
            "--accept-apps, --provider and --stand-in are for processes; for containers with jobs and a model, run "
            "docker/up in meshnode's checkout"
        )
    count = count or max(DEFAULT_NODES, len(_nodes(in_docker, project)))
    if in_docker:
        docker_project = cluster_containers.DockerProject(project)
        nodes, started = cluster_containers.up(
            docker_project, count, image=image, app=flags.app, workers=flags.workers, port=flags.port
        )
        hints = _container_hints(docker_project, nodes, image)
    else:
        setup, started = launch.up(count, flags)
        nodes = _nodes(in_docker, project)
        hints = _process_hints(nodes, _first_program(nodes), setup)
    if as_json:
        print_json(nodes)
        return
    print_table(tuple(nodes[0]), (tuple(node.values()) for node in nodes))
    running = "1 is" if len(nodes) == 1 else f"{len(nodes)} are"
    print_status(f"started {counted(started, 'node')}; {running} running. Next:")
    width = max(map(len, hints))
    for what, hint in hints.items():
        print_status(f"  {what:<{width}}  {hint}")


@cluster.command()
@click.option("--delete", is_flag=True, help="Also delete the variables, pushed apps, promotions, limits and keys.")
@docker_option
@project_option
@json_option
def down(delete: bool, in_docker: bool, project: str, as_json: bool) -> None:
    """Stop every node that `up` started.

    Their data stays for the next `up`; their flags and the providers' keys do not. A node that does not stop by itself
    is killed after a while.
    """
    from meshnode.cli.cluster import processes as cluster_processes
    from meshnode.testing import containers as cluster_containers

    if in_docker:
        docker_project = cluster_containers.DockerProject(project)
        place = "its Docker volumes" if cluster_containers.has_data(docker_project) else None
        up_flags = f" --docker{docker_project.flags}"
        stopped, forced = cluster_containers.down(docker_project, delete=delete)
    else:
        up_flags = cluster_processes.flags_in_use()
        place = cluster_processes.stored_data()
        stopped, forced = cluster_processes.down(delete=delete)
        place = cluster_processes.stored_data() or place  # it may have moved
    if as_json:
        print_json({"stopped": stopped, "forced": forced})
        return
    print_status(f"stopped {', '.join(stopped)}" if stopped else "no cluster nodes were running")
    if forced:
        print_status(f"killed because they did not stop in time: {', '.join(forced)}")
    if place is not None and delete:
        print_status(f"deleted the cluster's data in {place}")
    elif place is not None:
        print_status(f"the data stays in {place} until you add --delete; to continue: meshnode cluster up{up_flags}")


@cluster.command()
@docker_option
@project_option
@json_option
def status(in_docker: bool, project: str, as_json: bool) -> None:
    """List the nodes that `up` started.

    Exit 1 if one of them, or the stand-in model, has died.
    """
    from meshnode.cli.cluster.processes import has_stand_in_died

    nodes = _nodes(in_docker, project)
    if as_json:
        print_json(nodes)
    elif nodes:
        print_table(tuple(nodes[0]), (tuple(node.values()) for node in nodes))
    else:
        print_status(f"no cluster is up; start one: meshnode cluster up -n 3{' --docker' if in_docker else ''}")
    dead = [node["name"] for node in nodes if node["state"] != "running"]
    if not in_docker and has_stand_in_died():
        dead.append("the stand-in model")
    elif not (in_docker or as_json) and cluster_stand_in():
        print_status("the stand-in model responds in place of OpenAI")
    if dead:
        flags = f"{' --docker' if in_docker else ''}{_flag('project', project, 'meshnode')}"
        print_status(f"to start {', '.join(dead)} again: meshnode cluster up -n {len(nodes)}{flags}")
        click.get_current_context().exit(1)


@cluster.command()
@click.argument("name", required=False)
@click.option("-f", "--follow", is_flag=True, help="Stream new log lines until Ctrl-C.")
@click.option(
    "--tail",
    metavar="N",
    type=click.IntRange(0),
    default=100,
    help="The number of recent lines to show per node [100].",
)
@docker_option
@project_option
def logs(name: str | None, follow: bool, tail: int, in_docker: bool, project: str) -> None:
    """Print the logs of all nodes, or of one."""
    from meshnode.cli.cluster.logs import show

    found = {node["name"]: node for node in _nodes(in_docker, project)}
    if not found:
        raise MeshError("no cluster is up, so there are no logs")
    if name is not None and name not in found:
        raise MeshError(
            f"no node {name!r} in the cluster; {did_you_mean(name, found, end=' ')}available: {', '.join(found)}"
        )
    wanted = found if name is None else {name: found[name]}
    if in_docker:
        reading = ["docker", "logs", "--tail", str(tail), *(["--follow"] if follow else [])]
        show({one: [*reading, node["container"]] for one, node in wanted.items()})
    else:
        reading = ["tail", "-n", str(tail), *(["-F"] if follow else [])]
        show({one: [*reading, node["log"]] for one, node in wanted.items()})


def _nodes(in_docker: bool, project: str) -> list[dict[str, Any]]:
    from meshnode.cli.cluster import processes as cluster_processes
    from meshnode.testing import containers as cluster_containers

    return (
        cluster_containers.status(cluster_containers.DockerProject(project))
        if in_docker
        else cluster_processes.status()
    )


def _process_hints(nodes: list[dict[str, Any]], program: str | None, setup: Setup) -> dict[str, str]:
    first = nodes[0]
    key = f" --mesh-key {shlex.quote(setup.own_key_file)}" if setup.own_key_file else ""
    join = f" --seed {first['gossip']}{key}"
    # A saved mesh takes precedence over the cluster.
    node = "" if load_saved_mesh() is None else f" --node {first['name']}"
    hints = {
        "dashboard": sign_in_link(find(first["http"])),
        "members": f"meshnode members{node}",
        "set": f"meshnode vars register temperature float 0.7{node}",
        "read": f"meshnode vars get temperature{node}",
        "one more": f"meshnode start --port 0{join}",
        "logs": "meshnode cluster logs -f",
        "stop": "meshnode cluster down",
    }
    again = f"meshnode cluster up{f' -n {len(nodes)}' if len(nodes) < DEFAULT_NODES else ''}"
    if setup.stand_in_port:
        hints["real models"] = f"{again} --provider openai    # until then, the stand-in responds for them"
    elif not setup.providers:
        hints["add a model"] = f"{again} --stand-in    # or with your API key, --provider openai"
    # The suggested next command comes last.
    if setup.accept_apps:
        hints["run a job"] = f"meshnode submit{node} SCRIPT"
        hints["select demos"] = f"meshnode demos select PROGRAM DATA --app app:app{join if node else ''}"
    else:
        hints["allow jobs"] = f"{again} --accept-apps"
    if program is not None:
        hints["evaluate"] = f"meshnode eval {program} DATA.jsonl --metric exact{node}"
    return hints


def _first_program(nodes: list[dict[str, Any]]) -> str | None:
    """The first of the mesh's programs, if it has any."""
    programs = get(nodes[0]["http"], "/programs")
    return programs[0]["name"] if programs else None


def _container_hints(docker_project: Any, nodes: list[dict[str, Any]], image: str) -> dict[str, str]:
    from meshnode.testing.containers import docker

    first, last = nodes[0], nodes[-1]
    inside, other = f"docker exec {first['container']} meshnode", f"docker exec {last['container']} meshnode"
    project_flags = docker_project.flags
    link = docker("exec", first["container"], "meshnode", "dashboard", "--sign-in")
    return {
        "seed": f"{first['gossip']}, in containers on the network {docker_project.network}",
        "one more": (
            f"meshnode cluster up -n {len(nodes) + 1} --docker{project_flags}{_flag('image', image, 'meshnode')}"
        ),
        "dashboard": f"http://{first['http']}/#{link.strip().partition('#')[2]}",
        "its token": f"{inside} dashboard --token",
        "members": f"{inside} members",
        "set": f"{inside} vars register temperature float 0.7",
        "read": f"{other} vars get temperature",
        "call": f"{inside} call METHOD ARGS-JSON --on {last['name']}    # a handler of your --app",
        "cut off": f"docker network disconnect {docker_project.network} {last['container']}    # connect heals it",
        "logs": f"meshnode cluster logs -f --docker{project_flags}",
        "stop": f"meshnode cluster down --docker{project_flags}",
    }


def _flag(name: str, value: str, default: str) -> str:
    return "" if value == default else f" --{name} {value}"
