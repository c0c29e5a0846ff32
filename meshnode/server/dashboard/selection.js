// A demo selection: its held-out scores, the sizes that it tried, and the chosen demos.
"use strict";

const WITH_DEMOS = 1; // the trial of the held-out rows with the demos; those of the base are trial 0

// Return a selection's figures for `drawStats`, the held-out score first. Earlier releases store no `demos` or `tolerated`.
function selectionStatsOf(run) {
  const { held_out: test, score, decided, demos, tolerated, has_base: hasBase, kept_base: keptBase, prompt } = run.summary;
  const isCompared = test && (demos !== 0 || hasBase || prompt === "compact");
  return [
    test ? [`held-out score, on ${counted(test.examples, "example")}`, (keptBase ? test.base_score : test.score).toFixed(2)] : ["held-out score", isInProgress(run) ? "not measured yet" : "not measured"],
    isCompared && differenceStatOf(test, keptBase ? "gain of the rejected demos" : "gain"),
    isCompared && [hasBase ? "base" : "without demos", test.base_score.toFixed(2)],
    !test && score !== undefined && ["search score, which is optimistic", score.toFixed(2)],
    demos !== undefined && [keptBase ? "rejected demos" : "demos", demos ? formatNumber(demos) : "none did better"],
    prompt && [keptBase ? "rejected prompt format" : "prompt format", prompt],
    decided && ["selected by", decided === "mesh" ? "the mesh" : "one node"],
    typeof tolerated === "number" && ["lying nodes tolerated", String(tolerated)],
  ].filter(Boolean);
}

// List each number of demos that the search has scored, and plot them if there are several.
function drawSizes(run) {
  const { sizes = [], demos: chosen, prompt = null } = run.summary;
  const isChosen = (one) => one.demos === chosen && (one.prompt ?? null) === prompt;
  const tokensOf = (one) => (one.prompt_tokens === null ? null : formatNumber(one.prompt_tokens));
  const costOf = (one) => (one.usd_per_1000 === null ? null : usd(one.usd_per_1000));
  $("sizes").hidden = !sizes.length;
  $("size-rows").replaceChildren(...sizes.map((one) => make("tr", {},
    ...[[String(one.demos), one.prompt].filter(Boolean).join(", "), one.score.toFixed(2), formatNumber(one.examples), tokensOf(one), costOf(one)].map((text) => make("td", { class: "n" }, text ?? "–")),
    make("td", { class: "status" }, [one.failed && `${formatNumber(one.failed)} failed`, isChosen(one) && (run.summary.kept_base ? "rejected" : "chosen")].filter(Boolean).join(", ")))));
  $("sizes-chart").style.display = sizes.length > 1 ? "" : "none";
  if (sizes.length < 2) return;
  const points = [...sizes].reverse().map((one) => { // of equal scores, the smaller size wins, and gets the label
    const label = [counted(one.demos, "demo"), one.prompt, tokensOf(one) && `${tokensOf(one)} tokens`, costOf(one)].filter(Boolean).join(", ");
    return { score: one.score, cost: one.demos, isGray: !isChosen(one), label, title: `${label}: search score ${one.score.toFixed(2)}` };
  });
  drawScoreAgainstCost($("sizes-chart"), points, "demos", (tick) => (Number.isInteger(tick) ? tick : ""));
}

function drawSelection(run) {
  const { held_out: test } = run.summary, demos = run.demos ?? [], list = $("demo-list");
  const { has_base: hasBase, kept_base: keptBase } = run.summary;
  const before = hasBase ? "with its base" : "without demos";
  $("about-verdict").hidden = !(keptBase || test?.difference < 0);
  if (keptBase) setText($("about-verdict"), "The base is kept, because the selected demos scored clearly worse.");
  else if (test) setText($("about-verdict"), `The program scored better ${before}: ${test.base_score.toFixed(2)} against ${test.score.toFixed(2)}.`);
  setText($("with-demos").lastElementChild, before);
  $("with-demos").hidden = run.summary.demos === 0 && !hasBase && run.summary.prompt !== "compact"; // its only rows are then stored as those with demos
  drawSizes(run);
  $("demos").hidden = !demos.length;
  setText($("demos-count"), formatNumber(demos.length));
  if (list.children.length !== demos.length) list.replaceChildren(...demos.map((demo) => make("li", {}, fieldsOf(demo))));
}
