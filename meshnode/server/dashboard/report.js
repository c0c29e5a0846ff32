// The report of the last program that a job compiled with `meshnode.dspy`.
"use strict";

// Return its lines as pairs for `drawStats`.
function reportOf(run) {
  return Object.entries(run.score_history?.result?.report ?? {})
    .map(([label, text]) => [label === "spent" ? "spent by the optimizer" : label, text]);
}
