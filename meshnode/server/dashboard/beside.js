// Two runs compared: by how much, whether it is more than chance, and which rows it was.
"use strict";

// In what two runs differ so that their scores can't be held against each other; empty: they can.
function differing({ runs: [before, after], pairs }) {
  const found = [];
  if (before.metric && after.metric && before.metric !== after.metric) found.push(`metric (${own(before.metric)} and ${own(after.metric)})`); // one of the first release names none
  if (!pairs) found.push("data (they have no example in common)");
  // Two programs may well be compared, if nothing else differs.
  if (found.length && before.program !== after.program) found.unshift(`program (${own(before.program)} and ${own(after.program)})`);
  return found;
}

const listed = (words) => (words.length > 1 ? `${words.slice(0, -1).join(", ")} and ${words.at(-1)}` : words.join());

function drawBeside(found) {
  const [before, after] = found.runs, differ = differing(found);
  const against = before.program === after.program ? "" : `${own(before.program)}: `;
  say($("versus-title"), `${own(after.program)}: ${after.run_id} held against ${against}${before.run_id}`);
  const sign = found.difference > 0 ? "+" : "", beyond = found.beyond_chance && !differ.length;
  say($("versus-said"), differ.length ? "can't be compared" : !beyond ? "no clear difference" : found.difference > 0 ? "better" : "worse");
  set($("versus-said"), "data-state", beyond ? (found.difference > 0 ? "good" : "bad") : null);
  $("versus-why").hidden = !differ.length;
  say($("versus-why"), `These runs differ in ${listed(differ)}, so their scores can't be compared.`);
  const score = (run) => (run.score === null ? "–" : run.score.toFixed(2));
  figures($("versus-figures"), differ.length ? [["before", score(before)], ["after", score(after)]] : [
    ["before", found.before.toFixed(2)], ["after", found.after.toFixed(2)], ["difference", `${sign}${found.difference.toFixed(2)}`],
    ["95 % interval", `${found.low.toFixed(2)} to ${found.high.toFixed(2)}`], ["better", String(found.better)], ["worse", String(found.worse)],
    ["examples", `${found.pairs}${found.only_first + found.only_second ? ` of ${found.pairs + found.only_first + found.only_second}` : ""}`],
  ]);
  set($("versus-chart"), "hidden", differ.length > 0);
  if (!differ.length) {
    drawInterval(found);
    addEventListener("resize", () => drawInterval(found));
  }
  const alike = before.program === after.program ? "Nothing: both runs had the same state." : "They are different programs; their states are alike.";
  $("versus-diff").replaceChildren(...(found.diff.length ? found.diff.slice(2).map((line) => make("span", { class: { "+": "plus", "-": "minus", "@": "soft" }[line[0]] }, `${line}\n`)) : [alike]));
  $("versus-changed").hidden = differ.length > 0;
  say($("versus-changed"), found.changed.length ? `${found.better + found.worse} rows changed, the worst first` : "No row changed.");
  return !differ.length && found.changed.length > 0;
}

// The difference and its interval on a line, with nought marked: what crosses it may be chance.
function drawInterval(found) {
  const chart = $("versus-chart"), width = widthOf(chart, 70), middle = width / 2;
  const reach = Math.max(Math.abs(found.low), Math.abs(found.high), Math.abs(found.difference), 0.5) * 1.15;
  const x = (value) => middle + (value / reach) * (middle - 30);
  chart.replaceChildren(
    make("line", { class: "base", x1: 20, x2: width - 20, y1: 34, y2: 34 }),
    make("line", { class: "nought", x1: middle, x2: middle, y1: 22, y2: 52 }),
    make("text", { class: "mark", x: middle, y: 66, "text-anchor": "middle" }, "0"),
    make("line", { class: `interval${found.beyond_chance ? "" : " chance"}`, x1: x(found.low), x2: x(found.high), y1: 34, y2: 34 }),
    make("circle", { class: "dot-best", cx: x(found.difference), cy: 34, r: 6 }),
    // Each on its side: a short interval's would lie over each other.
    make("text", { class: "mark", x: x(found.low) + 6, y: 18, "text-anchor": "end" }, found.low.toFixed(1)),
    make("text", { class: "mark", x: x(found.high) - 6, y: 18, "text-anchor": "start" }, found.high.toFixed(1)),
  );
  set(chart, "aria-label", `Difference ${found.difference}, with 95 % confidence from ${found.low} to ${found.high}`);
}
