// A demo selection: its held-out scores, and the chosen demos.
"use strict";

const WITH_DEMOS = 1; // the trial of the held-out rows with the demos; those without are trial 0

// Return a selection's figures for `drawStats`.
function selectionStatsOf(run) {
  const { held_out: test, score, decided } = run.summary;
  return [
    test && [`with demos, on ${formatNumber(test.examples)} held-out examples`, test.score.toFixed(2)],
    test && ["without demos", test.base_score.toFixed(2)],
    test && differenceStatOf(test, "difference"),
    !test && ["score in the search, which is optimistic", score?.toFixed(2) ?? "–"],
    decided && ["selected by", decided === "mesh" ? "the mesh" : "one node"],
  ].filter(Boolean);
}

function drawSelection(run) {
  const { held_out: test, warning = "" } = run.summary, demos = run.demos ?? [], list = $("demo-list");
  $("about-verdict").hidden = !(test?.difference < 0);
  if (test) setText($("about-verdict"), `The program scored better without demos: ${test.base_score.toFixed(2)} against ${test.score.toFixed(2)}.`);
  $("about-reason").hidden = !warning;
  setText($("about-reason"), warning);
  $("demos").hidden = !demos.length;
  setText($("demos-count"), formatNumber(demos.length));
  if (list.children.length !== demos.length) list.replaceChildren(...demos.map((demo) => make("li", {}, fieldsOf(demo))));
}
