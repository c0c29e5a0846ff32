// Optimization view: the best score against dollars spent, the candidates, and each one's instructions and state.
"use strict";

const MAX_TRIAL_ROWS = 200;

// Return a run's scored trials. While it runs, its progress report also has those that are not stored yet.
function candidatesOf(run) {
  const stored = run.trials.filter((one) => one.collected === undefined);
  const found = new Map(stored.map((one) => [one.number, { ...one, status: one.dropped ? "dropped" : "done" }]));
  for (const one of run.progress?.trials ?? []) {
    if (one.status !== "running" || runStatusOf(run) === "running") found.set(one.number, { ...found.get(one.number), ...one });
  }
  return [...found.values()].sort((a, b) => a.number - b.number);
}

// Return the best trial so far, its score, and the base's; with none, an empty object.
function standingOf(run) {
  if (run.summary.best !== undefined) return run.summary;
  if (run.progress?.done) return run.progress;
  const done = candidatesOf(run).filter((one) => one.status === "done"), [best] = [...done].sort((a, b) => b.score - a.score);
  return best ? { best: best.number, score: best.score, base_score: done.find((one) => one.number === 0)?.score } : {};
}

const formatInterval = (bounds) => (bounds[0] === bounds[1] ? "no interval" : bounds.map((bound) => bound.toFixed(2)).join(" to "));

// Return the held-out gain as a pair for `drawStats`.
function differenceStatOf(test, name) {
  return [test.established || test.difference_interval[1] < 0 ? name : `${name}: not established`, `${test.difference > 0 ? "+" : ""}${test.difference.toFixed(2)} (${formatInterval(test.difference_interval)})`];
}

// Return an optimization's figures for `drawStats`, the held-out score first.
function optimizationStatsOf(run) {
  const { held_out: test } = run.summary, { score, base_score: base } = standingOf(run), candidates = candidatesOf(run);
  const countWith = (status) => candidates.filter((one) => one.status === status).length;
  return [
    test && [`held-out score, on ${counted(test.examples, "example")}`, test.score.toFixed(2)],
    test?.interval && ["its 95 % interval", formatInterval(test.interval)],
    test && differenceStatOf(test, "against the base"),
    [test ? "score in the search" : "score", score?.toFixed(2) ?? "–"],
    run.progress?.is_testing && ["held-out score", "testing"],
    ["baseline", base?.toFixed(2) ?? "–"],
    ["trials", run.progress ? `${run.progress.done} of ${run.progress.budget}` : String(run.trials.length)],
    countWith("dropped") && ["dropped early", String(countWith("dropped"))],
  ].filter(Boolean);
}

function drawTrials(run, pick, picked) {
  const candidates = candidatesOf(run), { best } = standingOf(run);
  drawCourse(candidates, run.progress?.spent?.usd ?? run.summary.spent?.usd ?? 0, pick, picked);
  drawModelTradeoff(run.trade_offs ?? [], pick);
  $("importance").parentNode.hidden = !run.importance.length;
  sync($("importance"), run.importance, (one) => one.setting, () => make("li", {}, make("b"), make("progress", { max: 1 }), make("span", { class: "aside" })), (item, one) => {
    setText(item.children[0], one.setting);
    item.children[1].value = one.share;
    set(item.children[1], "aria-label", `${one.setting}: ${Math.round(100 * one.share)} % of the variance`);
    setText(item.children[2], `${Math.round(100 * one.share)} % · best ${isolate(truncate(plain(one.best), 60))} (mean ${one.mean})`);
  });
  const statusOf = (one) => (one.number === best && one.status === "done" ? "best" : one.status);
  const place = (one) => ["best", "running", "done", "dropped"].indexOf(statusOf(one));
  const ranked = [...candidates].sort((a, b) => place(a) - place(b) || b.score - a.score || a.number - b.number).slice(0, MAX_TRIAL_ROWS);
  sync($("trial-rows"), ranked, (one) => one.number, (one) => {
    const button = make("button", { type: "button", class: "quiet" });
    button.addEventListener("click", () => pick(one.number));
    return make("tr", {}, make("td", { class: "n" }, button), ...["n", "n", "status", "n", "n", "value", "soft"].map((name) => make("td", { class: name })));
  }, (row, one) => {
    const [number, score, examples, status, cost, demos, settings, from] = row.children;
    const instructions = typeof one.instructions === "string" ? [one.instructions] : Object.values(one.instructions ?? {});
    setText(number.firstChild, String(one.number));
    setText(score, one.score.toFixed(2));
    setText(examples, one.examples === undefined ? "" : formatNumber(one.examples));
    setText(status, statusOf(one));
    setText(cost, typeof one.usd_per_1000 === "number" ? usd(one.usd_per_1000) : "–");
    setText(demos, String(one.demos ?? ""));
    setText(settings, [one.model && isolate(one.model), ...Object.entries(one.variables ?? {}).map(([name, value]) => `${name}=${isolate(truncate(plain(value), 60))}`), ...instructions.map((text) => isolate(truncate(plain(text), 120 / instructions.length)))].filter(Boolean).join(" · "));
    setText(from, one.error ?? one.note);
    set(row, "class", one.error ? "gone" : null);
    set(row, "data-status", statusOf(one));
    set(row, "aria-current", one.number === picked && "true");
  });
}

// Plot each ended trial at the dollars that the run had spent by then, or in order if nothing has a price.
function drawCourse(candidates, spent, pick, picked) {
  const ended = candidates.filter((one) => one.status !== "running"), isPriced = ended.some((one) => one.spent_usd);
  const at = (one) => (isPriced ? one.spent_usd ?? 0 : one.number), chart = $("course-chart");
  setText($("course-title"), `Best score against ${isPriced ? "dollars spent" : "trials"}`);
  set(chart, "display", ended.length ? null : "none");
  if (!ended.length) return;
  ended.sort((a, b) => at(a) - at(b) || a.number - b.number);
  const scores = ended.map((one) => one.score), end = Math.max(at(ended.at(-1)), isPriced ? spent : 1);
  const { x, y } = drawScoreAxes(chart, end, scores, isPriced ? "dollars spent" : "trial", isPriced ? usd : (tick) => (Number.isInteger(tick) ? tick : ""));
  let best = -Infinity, line = "";
  const dots = ended.map((one) => {
    const isDropped = one.status === "dropped", isBetter = !isDropped && one.score > best;
    if (isBetter) line += `${line ? "H" : "M"}${x(at(one))}${line ? "V" : " "}${y((best = one.score))}`;
    const kind = one.error ? "dot-bad" : isDropped ? "dot-dropped" : isBetter ? "dot-best" : "dot-one";
    const title = `trial ${one.number}: ${one.score}${isDropped ? `, dropped after ${counted(one.examples, "example")}` : ""}`;
    const dot = make("circle", { cx: x(at(one)), cy: y(one.score), r: isBetter ? 5 : 3.5, class: `${kind}${one.number === picked ? " dot-chosen" : ""}` }, make("title", {}, title));
    dot.addEventListener("click", () => pick(one.number));
    return dot;
  });
  chart.append(make("path", { class: "best", d: line && `${line}H${x(end)}` }), ...dots);
  set(chart, "aria-label", `Score of ${counted(ended.length, "trial")}; the best is ${best}${isPriced ? ` after ${usd(end)}` : ""}`);
}

function drawModelTradeoff(points, pick) {
  const priced = points.filter((one) => one.usd_per_1000 !== null);
  $("models-tradeoff").hidden = priced.length < 2;
  if (priced.length < 2) return;
  drawScoreAgainstCost($("models-chart"), priced.map((one) => ({
    ...one, cost: one.usd_per_1000, label: `${one.model ?? "own model"}, trial ${one.trial}`, open: () => pick(one.trial),
  })), "dollars per 1,000 calls");
}

// `run` must have been requested for this trial, so that it has the trial's diff.
function showCandidate(run, number) {
  const one = candidatesOf(run).find((each) => each.number === number);
  if (!one) return;
  setText($("candidate-title"), `Trial ${number}, score ${one.score}`);
  setText($("candidate"), one.state === undefined ? "Its state appears with the run's next checkpoint." : pretty(one.state));
  const diffs = (run.progress?.best === number ? run.progress.instruction_diffs : run.instruction_diffs) ?? [];
  const shown = JSON.stringify([number, diffs]), list = $("instruction-diffs");
  if (list.displayed === shown) return; // keeps the user's selection and scroll position
  list.displayed = shown;
  $("instructions").hidden = !diffs.length;
  setText($("instructions-title"), `Instructions of trial ${number}, against the original`);
  list.replaceChildren(...diffs.flatMap(({ predictor, changes }) => [
    ...(predictor ? [make("h4", {}, predictor)] : []),
    make("pre", { class: "diff", tabindex: 0 }, ...changes.map(([kind, text]) => make({ removed: "del", added: "ins" }[kind] ?? "span", {}, text))),
  ]));
}
