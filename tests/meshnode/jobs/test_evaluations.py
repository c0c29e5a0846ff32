"""The DSPy evaluations of a job, from the script's report to the run's status."""

from meshnode import runs
from tests.meshnode.jobs.lab import started
from tests.meshnode.jobs.scripts import SECRET
from tests.support.waiting import until

#: Reports like the observer, without the time that importing DSPy takes. The last report follows the gate.
SCRIPT = """
import json, os, time

def report(score, examples, is_candidate):
    instructions = {"predict": "Search with " + os.environ["SEARCH"]}
    with open(os.environ["_MESHNODE_JOB_EVALUATIONS"], "a") as file:
        found = dict(score=score, examples=examples, at=time.time(), is_candidate=is_candidate)
        print(json.dumps(dict(found, instructions=instructions)), file=file)

report(100, 3, True)
report(50, 40, False)
print("started")
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.02)
report(75, 40, False)
"""


async def test_scores_are_live_redacted_and_stored_once_across_attempts(lab):
    node = await lab.start("host")
    job = await lab.submit(node, SCRIPT, secrets={"SEARCH": SECRET})

    def stored():
        with runs.load(job.id, runs=node.detached.store.url) as run:
            return run.run.summary.get("score"), run.score_history()

    await until(lambda: len(stored()[1].evaluations) == 2)
    assert stored()[0] == 50
    await job.pause()
    await until(lambda: not list((lab.folder / "host/jobs").iterdir()))
    await job.resume()
    await started(job, 2)
    assert (await job.progress()).score == 50
    lab.gate.touch()
    await job.wait()
    score, history = stored()
    assert score == (await job.progress()).score == 75
    assert [one.score for one in history.evaluations] == [100, 50, 75]
    assert list(history.prompts.values()) == [{"predict": "Search with [hidden]"}]
