"""docs/guides/slurm.md, on a server and two compute hosts that share a home folder."""

import sys
from pathlib import Path

from tests.deploy.lab import SCRIPT, check_results, follow_the_readme, guide_blocks, note, run, start_host
from tests.deploy.vendor import KEY, URL
from tests.docs.readme_tour import Shell, save_project
from tests.support.waiting import wait_until

SEEDS = range(1, 5)
HOME = "/home/member"
SETTINGS = {
    "slurm.conf": """
ClusterName=lab
SlurmctldHost=server
NodeName=compute[1-2] CPUs=1
PartitionName=batch Nodes=ALL Default=YES
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
StateSaveLocation=/var/spool
""",
    "cgroup.conf": "CgroupPlugin=cgroup/v1\n",
}


def start_cluster(folder):
    """Return the shell of a user on the server."""
    for name, text in SETTINGS.items():
        (folder / name).write_text(text)
    folder.chmod(0o755)
    login = f"docker exec -u member -w {HOME}/project server env -i HOME={HOME} PATH=/opt/meshnode/bin:/usr/bin"
    user = Shell(folder / "home", Path(sys.prefix), "/tmp", prefix=login.split())
    save_project(user)
    (user.folder / "script.py").write_text(SCRIPT)
    run(f"chown -R 1000 {folder}/home")
    daemons = {"server": "slurmctld", "compute1": "slurmd", "compute2": "slurmd"}
    for name in daemons:
        start_host(name, f"--init -v {folder}:/etc/slurm:ro -v {folder}/home:{HOME}", "sleep infinity")
    for name, daemon in daemons.items():
        setup = (
            "rmdir /etc/meshnode; useradd --uid 1000 member; install -d -o munge /run/munge; runuser -u munge munged"
        )
        run(f"docker exec {name} sh -ec '{setup}; {daemon}'")
    return user


def test_a_sweep_outlasts_the_time_limit(tmp_path, vendor):
    user = start_cluster(tmp_path)

    def follow(heading):
        user(*guide_blocks("slurm", heading))
        note(heading)

    user(f"export OPENAI_API_KEY={KEY} OPENAI_BASE_URL={URL}\n")
    follow("start-the-server")
    (tmp_path / "home/worker.sh").write_text(*guide_blocks("slurm", "describe-a-job-host"))
    vendor.hold_midway(SEEDS[2:])
    follow("submit-a-sweep")
    # Slurm may send the signal up to a minute early.
    user("sbatch --chdir ~ --array=1-2 --time=2 --signal=B:TERM@10 ~/worker.sh")
    vendor.wait_until_holding()
    note("waiting for the time limit")
    wait_until(lambda: not user("sleep 1; squeue --noheader"), "the time limit", 300)
    vendor.held.clear()

    follow("start-job-hosts")
    wait_until(lambda: user("sleep 1; meshnode members").count(" alive ") == 3, "the new workers")
    follow_the_readme(user)
    follow("get-the-results")
    check_results(user, SEEDS)
    vendor.check_bill(SEEDS)
