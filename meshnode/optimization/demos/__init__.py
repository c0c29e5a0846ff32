"""Demo selection by consensus: every node proposes and scores, and up to f of 3f + 1 may be Byzantine.

Two or three nodes hold the same round with f = 0, which tolerates crashes only.

    chosen = await node.demos.select("qa", train, k=8)
    chosen.demos, chosen.digest, chosen.decided, chosen.reason

    select            opens or joins a round, or falls back to local selection
    messages          the requests between nodes
    validator         one node's part in a round: propose, score, commit, reveal, vote
    program_runner    generates and scores candidates on this node's workers
    set_search        explores sets of candidates, then races the best
    coverage          how well a set covers the examples, by shared words
    shared_scoring    divides the scoring runs among the validators
    estimate          the runs and the deadline of a selection
    provenance        checks candidates against the training set
    trace             serializes the run that produced a candidate
    journal           write-ahead log of signed messages, for resuming after a restart
    weights           shared variables that weight quality, diversity and cost
    progress          progress events
    result            the selection and its proof, which can be verified offline

The decision logic is in `consensus.selection`, `consensus.bft` and `consensus.machines.rounds`. docs/demos.md explains
which parts tolerate Byzantine faults and which only crashes.
"""

from __future__ import annotations

from meshnode.optimization.demos.messages import SelectDemos, SelectionUpdate
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.result import Selection, of_proof
from meshnode.optimization.demos.select import Demos

# The names in earlier releases.
Choose = SelectDemos
Told = SelectionUpdate

__all__ = ["Demos", "RoundProgress", "Selection", "of_proof"]
# Released, and kept only for compatibility.
__all__ += ["Choose", "SelectDemos", "SelectionUpdate", "Told"]
