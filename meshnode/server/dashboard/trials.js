// Optimisation view: score per trial, parameter importance and each candidate's state.
"use strict";

function drawTrials(run, pick) {
  const scored = run.trials.filter((one) => one.collected === undefined);
  let best = -Infinity;
  const most = Math.max(...scored.map((one) => one.score), 1), least = Math.min(...scored.map((one) => one.score), most);
  const low = Math.max(0, least - (most - least) * 0.1), high = most + (most - low) * 0.05 || 1;
  const chart = $("course-chart"), width = widthOf(chart, 220);
  const x = (i) => 46 + (i / Math.max(1, scored.length - 1)) * (width - 60), y = (score) => 192 - ((score - low) / (high - low || 1)) * 176;
  let line = "";
  chart.replaceChildren();
  for (const mark of [low, (low + high) / 2, high]) chart.append(make("line", { class: "base", x1: 46, x2: width - 14, y1: y(mark), y2: y(mark) }), make("text", { x: 40, y: y(mark) + 4, class: "mark", "text-anchor": "end" }, mark.toFixed(1)));
  scored.forEach((one, i) => {
    const better = one.score > best;
    best = Math.max(best, one.score);
    line += `${i ? `H${x(i).toFixed(1)}V` : `M${x(i).toFixed(1)} `}${y(best).toFixed(1)}`;
    const dot = make("circle", { cx: x(i), cy: y(one.score), r: better ? 5 : 3.5, class: one.error ? "dot-bad" : better ? "dot-best" : "dot-one" }, make("title", {}, `trial ${one.number}: ${one.score}`));
    dot.addEventListener("click", () => pick(one.number));
    chart.append(dot);
  });
  chart.append(make("path", { class: "best", d: line }));
  set(chart, "aria-label", `Score of ${scored.length} trials, from ${least} to ${most}`);
  $("importance-none").hidden = run.importance.length > 0;
  sync($("importance"), run.importance, (one) => one.setting, () => make("li", {}, make("b"), make("progress", { max: 1 }), make("span", { class: "aside" })), (item, one) => {
    setText(item.children[0], one.setting);
    item.children[1].value = one.share;
    set(item.children[1], "aria-label", `${one.setting}: ${Math.round(100 * one.share)} % of the variance`);
    setText(item.children[2], `${Math.round(100 * one.share)} % · best ${isolate(truncate(plain(one.best), 60))} (mean ${one.mean})`);
  });
  const ranked = [...scored].sort((a, b) => b.score - a.score || a.number - b.number).slice(0, 200);
  sync($("trial-rows"), ranked, (one) => one.number, (one) => {
    const button = make("button", { type: "button", class: "quiet" });
    button.addEventListener("click", () => pick(one.number));
    return make("tr", {}, make("td", { class: "n" }, button), make("td", { class: "n" }), make("td", { class: "n" }), make("td", { class: "value" }), make("td", { class: "soft" }));
  }, (row, one) => {
    const [number, score, demos, settings, from] = row.children;
    setText(number.firstChild, String(one.number));
    setText(score, one.score.toFixed(2));
    setText(demos, String(one.demos));
    setText(settings, [...Object.entries(one.variables ?? {}).map(([name, value]) => `${name}=${isolate(truncate(plain(value), 60))}`), isolate(truncate(one.instructions ?? "", 120))].filter(Boolean).join(" · "));
    setText(from, one.error ?? one.note);
    set(row, "class", one.error ? "gone" : null);
  });
}

function showCandidate(run, number) {
  const one = run.trials.find((each) => each.number === number);
  if (!one) return;
  setText($("candidate-title"), `Trial ${number}, score ${one.score}`);
  setText($("candidate"), pretty(one.state));
}
