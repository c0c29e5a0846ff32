// The DSPy evaluations of a job or a named DSPy run: scores over time, and the prompts tried.
"use strict";

// Larger evaluations rank first, because a minibatch often scores 100 by chance.
const byRank = (a, b) => b.examples - a.examples || b.score - a.score;

// Return the best score as a pair for `drawStats`, or null. Older releases send no history.
function bestScoreOf(run) {
  const [best] = [...(run.score_history?.evaluations ?? [])].sort(byRank);
  return best ? [`best score, on ${formatNumber(best.examples)} examples`, best.score.toFixed(2)] : null;
}

// Return round values that cover a range in about `count` steps.
function ticksOf(low, high, count) {
  const rough = (high - low || Math.abs(high) || 1) / count, power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough), first = Math.floor(low / step);
  const length = Math.min(count + 3, Math.max(2, Math.ceil(high / step) - first + 1));
  return Array.from({ length }, (_, i) => Number(((first + i) * step).toPrecision(12)));
}

// Clear a chart, and draw axes from 0 to `end` and around the scores. Returns the scales.
function drawAxes(chart, end, scores, title, format = String) {
  const width = widthOf(chart, 260), ticks = ticksOf(0, end, width < 600 ? 4 : 10), levels = ticksOf(Math.min(...scores), Math.max(...scores), 5);
  const x = (value) => 58 + (value / ticks.at(-1)) * (width - 84), y = (score) => 214 - ((score - levels[0]) / (levels.at(-1) - levels[0])) * 202;
  const label = (text, attributes) => make("text", { class: "mark", "text-anchor": "middle", ...attributes }, String(text));
  chart.replaceChildren(
    ...levels.flatMap((level) => [make("line", { class: "base", x1: 58, x2: width - 26, y1: y(level), y2: y(level) }), label(level, { x: 50, y: y(level) + 4, "text-anchor": "end" })]),
    ...ticks.flatMap((tick) => [make("line", { class: "base", x1: x(tick), x2: x(tick), y1: 214, y2: 220 }), label(format(tick), { x: x(tick), y: 235 })]),
    label(title, { x: (width + 32) / 2, y: 254 }),
    label("score", { transform: "translate(12 113) rotate(-90)" }),
  );
  return { x, y };
}

class ScoreHistory {
  constructor() {
    this.evaluations = [];
    this.chosen = null; // the prompt that the user has selected
    $("history-size").addEventListener("input", () => {
      this.size = Number($("history-size").value);
      this.draw();
    });
    addEventListener("resize", () => this.draw());
  }

  show(run) {
    const { evaluations = [], prompts, is_trimmed: isTrimmed } = run.score_history ?? {};
    if (JSON.stringify(evaluations) === JSON.stringify(this.evaluations)) return;
    Object.assign(this, { evaluations, prompts, isTrimmed, began: run.created });
    this.numbers = new Map([...new Set(evaluations.map((one) => one.prompt))].map((key, i) => [key, i + 1]));
    $("history").hidden = false;
    this.draw();
  }

  choose(prompt) {
    this.chosen = prompt;
    this.draw();
  }

  draw() {
    if (!this.evaluations.length) return;
    const ranked = [...this.evaluations].sort(byRank), sizes = [...new Set(ranked.map((one) => one.examples))];
    const size = sizes.includes(this.size) ? this.size : sizes[0], chosen = this.numbers.has(this.chosen) ? this.chosen : ranked[0].prompt;
    sync($("history-size"), sizes, (one) => one, (one) => make("option", { value: one }, `${formatNumber(one)} examples`), () => {});
    $("history-size").value = size;
    setText($("history-legend"), `${formatNumber(this.evaluations.length)} evaluations${this.isTrimmed ? ", without the smallest" : ""}; the line shows the best so far on ${formatNumber(size)} examples`);
    this.drawChart(size, chosen);
    this.drawPrompts(ranked, chosen);
  }

  drawChart(size, chosen) {
    const chart = $("history-chart"), scores = this.evaluations.map((one) => one.score);
    const span = Math.max(1, this.evaluations.at(-1).at - this.began);
    const [unit, length] = span > 7200 ? ["hours", 3600] : span > 120 ? ["minutes", 60] : ["seconds", 1];
    const timeOf = (one) => Math.max(0, one.at - this.began) / length;
    const { x, y } = drawAxes(chart, span / length, scores, `${unit} since the start`);
    const followed = this.evaluations.filter((one) => one.examples === size);
    let best = -Infinity;
    const steps = followed.map((one, i) => `${i ? "H" : "M"}${x(timeOf(one))}${i ? "V" : " "}${y((best = Math.max(best, one.score)))}`);
    chart.append(make("path", { class: "best", d: `${steps.join("")}H${x(span / length)}` }));
    for (const one of [...this.evaluations.filter((other) => other.examples !== size), ...followed]) {
      const isFollowed = one.examples === size, title = `prompt ${this.numbers.get(one.prompt)}: ${one.score} on ${one.examples} examples`;
      const dot = make("circle", { cx: x(timeOf(one)), cy: y(one.score), r: isFollowed ? 5 : 3, class: `${isFollowed ? "dot-best" : "dot-small"}${one.prompt === chosen ? " dot-chosen" : ""}` }, make("title", {}, title));
      dot.addEventListener("click", () => this.choose(one.prompt));
      chart.append(dot);
    }
    set(chart, "aria-label", `Scores of ${scores.length} evaluations over time; the best on ${size} examples is ${best}`);
  }

  drawPrompts(ranked, chosen) {
    const bestOf = new Map();
    for (const one of ranked) if (!bestOf.has(one.prompt)) bestOf.set(one.prompt, one);
    setText($("prompts-title"), `Prompts tried: ${formatNumber(bestOf.size)}`);
    sync($("prompt-rows"), [...bestOf.values()], (one) => one.prompt, (one) => {
      const button = make("button", { type: "button", class: "quiet" });
      const row = make("tr", {}, make("td", { class: "n" }, button), ...["n value", "n", "n"].map((name) => make("td", { class: name })),
        make("td", {}, Object.values(this.prompts[one.prompt]).map((text) => isolate(truncate(text))).join(" · ")));
      row.addEventListener("click", () => this.choose(one.prompt));
      return row;
    }, (row, one) => {
      const [number, score, examples, demos] = row.children;
      setText(number.firstChild, String(this.numbers.get(one.prompt)));
      setText(score, one.score.toFixed(2));
      setText(examples, formatNumber(one.examples));
      setText(demos, String(one.demos));
      set(row, "aria-current", one.prompt === chosen && "true");
    });
    setText($("prompt-title"), `Prompt ${this.numbers.get(chosen)}`);
    if (this.displayed === chosen) return;
    this.displayed = chosen;
    const parts = Object.entries(this.prompts[chosen]).flatMap(([name, text]) => [make("h4", {}, name), fieldsOf(text)]);
    $("prompt").replaceChildren(...(parts.length ? parts : [make("p", { class: "empty" }, "No instructions were recorded for this program.")]));
  }
}
