"""A selection round that ranks sequences. Honest validators run the production search, on a metric of any scale.

In half of the seeds their runs are not repeatable, so that their searches diverge.
"""

import random
from functools import partial

import msgspec

from consensus.machines.rounds import OpenBoundedRound, OpenRankedRound, ShowRanking
from consensus.selection.agreement import BoundedRules
from consensus.selection.choice import Chooser
from consensus.selection.ranking import MAX_SCORE, Ranked, Ranking
from consensus.selection.scores import SCALE
from meshnode.optimization.demos.sequence_search import SequenceSearch
from tests.simulation.bft.selection_world import SelectionWorld
from tests.simulation.bft.world import sign_with


class RankingWorld(SelectionWorld):
    """Turns the score vectors of `SelectionWorld` into rankings."""

    opening, showing = OpenRankedRound, ShowRanking

    def __post_init__(self):
        self.rankings, self.first, self.chooser = {}, (), None
        super().__post_init__()

    def _reveal(self, name, scores, signer=None):
        if name not in self.honest or signer is not None:
            ranked = self._invented(name, scores)
        elif self.seed % 2 and self.rankings:
            ranked = self.rankings[name] = next(iter(self.rankings.values()))
        else:
            ranked = self.rankings[name] = self._searched(scores)
        vector = super()._reveal(name, (), signer)
        bare = Ranking(name, vector.candidates_digest, (), vector.salt, ranked=ranked)
        signature = sign_with(self.keys.secrets[signer or name], bare.signed_bytes(self.round))
        return msgspec.structs.replace(bare, signature=signature)

    def _searched(self, worth):
        factor = random.Random(self.seed).choice((1 / SCALE, 5 / SCALE, 1.0, -1.0))
        self.chooser = self.chooser or Chooser(self.state.merged, self.rules.k, self.rules.weights, self.round.f)
        search = SequenceSearch(self.chooser, [[at] for at in range(len(worth))], self.rules.k, 16, 160, self.seed)
        while runs := search.wanted():
            self.first = self.first or runs[0].demos
            search.outcomes |= {run: factor * worth[run.demos[run.example % len(run.demos)]] for run in runs}
        return search.ranking()

    def _invented(self, name, lies):
        """Praise the liar's own demos, and give the honest sequences that it knows arbitrary scores."""
        own = tuple(at for at, one in enumerate(self.state.merged) if name in one.proposers)
        known = [one.demos for ranked in self.rankings.values() for one in ranked if self.rng.random() < 0.5]
        scores = {demos: (2 * lie / SCALE - 1) * MAX_SCORE for demos, lie in zip(known[:7], lies, strict=False)}
        return tuple(Ranked(*one) for one in (scores | {own: MAX_SCORE}).items())

    def judge_scores(self, chosen, positions):
        given = [{one.demos: round(one.score * SCALE) for one in ranked} for ranked in self.rankings.values()]
        if not (own := [scores[positions] for scores in given if positions in scores]):
            return [f"no honest validator scored the sequence {positions}"]
        lowest = min(own) if len(own) == len(given) else min(scores[self.first] for scores in given)
        if not lowest <= chosen[0].quality <= max(own):
            return [f"a score of {chosen[0].quality} lies outside what honest validators gave: {own}"]
        if self.seed % 2 and positions != next(iter(given[0])):
            return ["the honest validators agreed on another winner"]
        return []


class BoundedWorld(RankingWorld):
    """Its scores are checked against fewer liars. The vote must still tolerate f of them."""

    opening = OpenBoundedRound
    ruling = staticmethod(partial(BoundedRules, liars=0))
