// The DSPy evaluations of a job or a named DSPy run: scores over time, and the prompts tried.
"use strict";

// Larger evaluations rank first, because a minibatch often scores 100 by chance.
const byRank = (a, b) => b.examples - a.examples || b.score - a.score;

// Two decimals could hide the difference between two fractions.
const formatJobScore = (score) => (Math.abs(score) < 1 && Number(score.toFixed(2)) !== score ? String(Number(score.toPrecision(4))) : score.toFixed(2));

// Return the best score as a pair for `drawStats`, or null.
function bestScoreOf(run, label = "best score") {
  const [best] = [...(run.score_history?.evaluations ?? [])].sort(byRank);
  return best ? [`${label}, on ${counted(best.examples, "example")}`, best.score.toFixed(2)] : null;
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
    sync($("history-size"), sizes, (one) => one, (one) => make("option", { value: one }, counted(one, "example")), () => {});
    $("history-size").value = size;
    setText($("history-legend"), `${counted(this.evaluations.length, "evaluation")}${this.isTrimmed ? ", without the smallest" : ""}; the line shows the best so far on ${counted(size, "example")}`);
    this.drawChart(size, chosen);
    this.drawPrompts(ranked, chosen);
  }

  drawChart(size, chosen) {
    const chart = $("history-chart"), scores = this.evaluations.map((one) => one.score);
    const span = Math.max(1, this.evaluations.at(-1).at - this.began);
    const [unit, length] = span > 7200 ? ["hours", 3600] : span > 120 ? ["minutes", 60] : ["seconds", 1];
    const timeOf = (one) => Math.max(0, one.at - this.began) / length;
    const { x, y } = drawScoreAxes(chart, span / length, scores, `${unit} since the start`);
    const followed = this.evaluations.filter((one) => one.examples === size);
    let best = -Infinity;
    const steps = followed.map((one, i) => `${i ? "H" : "M"}${x(timeOf(one))}${i ? "V" : " "}${y((best = Math.max(best, one.score)))}`);
    chart.append(make("path", { class: "best", d: `${steps.join("")}H${x(span / length)}` }));
    for (const one of [...this.evaluations.filter((other) => other.examples !== size), ...followed]) {
      const isFollowed = one.examples === size, title = `prompt ${this.numbers.get(one.prompt)}: ${one.score} on ${counted(one.examples, "example")}`;
      const dot = make("circle", { cx: x(timeOf(one)), cy: y(one.score), r: isFollowed ? 5 : 3, class: `${isFollowed ? "dot-best" : "dot-small"}${one.prompt === chosen ? " dot-chosen" : ""}` }, make("title", {}, title));
      dot.addEventListener("click", () => this.choose(one.prompt));
      chart.append(dot);
    }
    set(chart, "aria-label", `Scores of ${counted(scores.length, "evaluation")} over time; the best on ${counted(size, "example")} is ${best}`);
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
