// Plots the score of comparable runs against their cost, with each score's confidence interval.
"use strict";

const labelOf = (run) => run.name ?? run.model ?? run.run_id;

// Scores are comparable if the program, metric and data match. Returns such groups, the newest first.
function comparableGroups(runs) {
  const groups = new Map();
  for (const run of runs) {
    if (run.state !== "done" || run.score === null || typeof run.cost_usd !== "number") continue;
    const key = JSON.stringify([run.program, run.metric, run.data]);
    groups.set(key, [...(groups.get(key) ?? []), run]);
  }
  return [...groups].filter(([, group]) => group.length > 1);
}

function drawTradeoff(runs, urlOf) {
  const groups = comparableGroups(runs), choice = $("tradeoff-group");
  $("tradeoff").hidden = !groups.length;
  if (!groups.length) return;
  sync(choice, groups, ([key]) => key, ([key]) => make("option", { value: key }), (option, [, [run]]) => {
    setText(option, `${isolate(run.program)} · ${isolate(run.metric ?? "")} · ${counted(run.examples, "example")} · data ${run.data?.slice(0, 6)}`);
  });
  choice.onchange = () => drawTradeoff(runs, urlOf);
  const [, shown] = groups.find(([key]) => key === choice.value) ?? groups[0];
  drawScoreAgainstCost($("tradeoff-chart"), shown.map((run) => ({ ...run, cost: run.cost_usd, label: labelOf(run), open: () => location.assign(urlOf(run)) })), "dollars per run");
}

// shown: points, each with a score, a cost and a label. Optional: an interval; a title; `open`, which a click calls; and
// `isGray`, by default whether another point beats it on both. format: of the horizontal axis.
function drawScoreAgainstCost(chart, shown, costTitle, format = usd) {
  const scores = shown.flatMap((point) => point.interval ?? [point.score]), { width } = chart.getBoundingClientRect();
  const { x, y } = drawScoreAxes(chart, Math.max(...shown.map((point) => point.cost)), scores, costTitle, format);
  const labeled = [];
  for (const point of [...shown].sort((a, b) => b.score - a.score)) {
    const isBeaten = shown.some((other) => other.score >= point.score && other.cost <= point.cost && (other.score > point.score || other.cost < point.cost));
    const [from, to] = point.interval ?? [point.score, point.score], cx = x(point.cost), cy = y(point.score);
    const text = point.title ?? `${point.label}: score ${point.score.toFixed(2)}, ${usd(point.cost)}`;
    const dot = make("circle", { class: point.isGray ?? isBeaten ? "dot-one" : "dot-best", cx, cy, r: 6, tabindex: 0, role: point.open ? "link" : "img", "aria-label": text }, make("title", {}, text));
    dot.onclick = point.open;
    dot.onkeydown = (event) => event.key === "Enter" && point.open?.();
    chart.append(make("line", { class: "whisker", x1: cx, x2: cx, y1: y(from), y2: y(to) }), dot);
    if (labeled.some(([left, top]) => Math.abs(left - cx) < 200 && Math.abs(top - cy) < 14)) continue; // it would overlap
    labeled.push([cx, cy]);
    const side = cx > width / 2 ? -1 : 1;
    chart.append(make("text", { class: "mark", x: cx + 10 * side, y: cy + 4, "text-anchor": side > 0 ? "start" : "end" }, truncate(point.label, 32)));
  }
}
