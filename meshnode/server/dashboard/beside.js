// Run comparison: the score difference, its significance and the changed rows.
"use strict";

// Return the differences that make two runs' scores incomparable; empty if they are comparable.
function differing({ runs: [before, after], pairs, infrastructure_failed: infrastructure }) {
  const found = [];
  if (before.metric && after.metric && before.metric !== after.metric) found.push(`metric (${isolate(before.metric)} and ${isolate(after.metric)})`); // runs from the first release record no metric
  else if (before.metric === NO_METRIC) found.push("outputs at most (neither has a metric)");
  if (!pairs) found.push(`data (no examples in common${infrastructure ? " without an infrastructure failure" : ""})`);
  // Different programs are comparable if the metric and data match.
  if (found.length && before.program !== after.program) found.unshift(`program (${isolate(before.program)} and ${isolate(after.program)})`);
  return found;
}

const listed = (words) => (words.length > 1 ? `${words.slice(0, -1).join(", ")} and ${words.at(-1)}` : words.join());

function drawComparison(found) {
  const [before, after] = found.runs, differ = differing(found);
  const against = before.program === after.program ? "" : `${isolate(before.program)}: `;
  setText($("versus-title"), `${isolate(after.program)}: ${after.run_id} compared with ${against}${before.run_id}`);
  const sign = found.difference > 0 ? "+" : "", beyond = found.beyond_chance && !differ.length;
  setText($("versus-said"), differ.length ? "can't be compared" : !beyond ? "no clear difference" : found.difference > 0 ? "better" : "worse");
  set($("versus-said"), "data-state", beyond ? (found.difference > 0 ? "good" : "bad") : null);
  $("versus-why").hidden = !differ.length;
  setText($("versus-why"), `These runs differ in ${listed(differ)}, so their scores can't be compared.`);
  const score = (run) => (run.score === null ? "–" : run.score.toFixed(2));
  drawStats($("versus-figures"), differ.length ? [["before", score(before)], ["after", score(after)]] : [
    ["before", found.before.toFixed(2)], ["after", found.after.toFixed(2)], ["difference", `${sign}${found.difference.toFixed(2)}`],
    ["95 % interval", formatInterval([found.low, found.high])], ["better", String(found.better)], ["worse", String(found.worse)],
    ["examples", `${found.pairs}${found.only_first + found.only_second ? ` of ${found.pairs + found.only_first + found.only_second}` : ""}`],
    ...(found.infrastructure_failed ? [["left out: infrastructure failures", String(found.infrastructure_failed)]] : []),
    ...(found.duplicates ? [["duplicates, no further evidence", String(found.duplicates)]] : []),
    ...(typeof found.p_value === "number" ? [["exact test", `p = ${found.p_value.toPrecision(2)}`]] : []),
  ]);
  const conditions = Object.entries(found.conditions).map(([name, values]) => [name, values.map(isolate).join(" → ")]);
  $("versus-conditions").hidden = !conditions.length;
  $("versus-conditions-list").replaceChildren(fieldsOf(Object.fromEntries(conditions)));
  const mixed = found.mixed.flatMap((changes, i) => (changes.length ? [`Run ${found.runs[i].run_id} is mixed: ${changes.map(isolate).join("; ")}.`] : []));
  $("versus-mixed").hidden = !mixed.length;
  setText($("versus-mixed"), mixed.join(" "));
  set($("versus-chart"), "hidden", differ.length > 0);
  if (!differ.length) {
    drawInterval(found);
    addEventListener("resize", () => drawInterval(found));
  }
  const alike = before.program === after.program ? "None: both runs had the same state." : "The programs differ, but their states are identical.";
  $("versus-diff").replaceChildren(...(found.diff.length ? found.diff.slice(2).map((line) => make("span", { class: { "+": "plus", "-": "minus", "@": "soft" }[line[0]] }, `${line}\n`)) : [alike]));
  $("versus-changed").hidden = differ.length > 0;
  setText($("versus-changed"), found.changed.length ? `${counted(found.better + found.worse, "row")} changed, worst first` : "No rows changed.");
  return !differ.length && found.changed.length > 0;
}

// Draw the difference and its confidence interval. An interval that crosses zero is not significant.
function drawInterval(found) {
  const chart = $("versus-chart"), width = widthOf(chart, 88), middle = width / 2;
  const reach = Math.max(Math.abs(found.low), Math.abs(found.high), Math.abs(found.difference), 0.5) * 1.25;
  const ticks = ticksOf(-reach, reach, width < 600 ? 4 : 8).filter((tick) => Math.abs(tick) <= reach);
  const x = (value) => middle + (value / reach) * (middle - 30);
  chart.replaceChildren(
    make("line", { class: "base", x1: 20, x2: width - 20, y1: 34, y2: 34 }),
    make("line", { class: "nought", x1: middle, x2: middle, y1: 22, y2: 52 }),
    ...ticks.flatMap((tick) => [make("line", { class: "base", x1: x(tick), x2: x(tick), y1: 34, y2: 46 }), axisLabel(tick, { x: x(tick), y: 66 })]),
    axisLabel("difference in score", { x: middle, y: 84 }),
    make("line", { class: `interval${found.beyond_chance ? "" : " chance"}`, x1: x(found.low), x2: x(found.high), y1: 34, y2: 34 }),
    make("circle", { class: "dot-best", cx: x(found.difference), cy: 34, r: 6 }),
    // Anchor the labels outwards so that they do not overlap on a short interval.
    make("text", { class: "mark", x: x(found.low) - 4, y: 18, "text-anchor": "end" }, found.low.toFixed(1)),
    make("text", { class: "mark", x: x(found.high) + 4, y: 18, "text-anchor": "start" }, found.high.toFixed(1)),
  );
  set(chart, "aria-label", `Difference ${found.difference}, with 95 % confidence from ${found.low} to ${found.high}`);
}
