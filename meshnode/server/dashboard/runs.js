// /runs lists what was kept, /runs/RUN shows one, /runs/RUN/beside/OTHER two. One file of HTML serves all three.
"use strict";

const place = location.pathname.split("/").map(decodeURIComponent); // "", "runs", RUN, "beside", OTHER
const node = new URLSearchParams(location.search).get("node") ?? "";
const LOOK_MS = 3000;

async function ask(path, given = {}) {
  const query = new URLSearchParams({ ...(node ? { node } : {}), ...given });
  const answer = await fetch(`/data${path}${query.size ? `?${query}` : ""}`);
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.error.message);
  return said;
}

function trouble(error) {
  say($("trouble"), error instanceof TypeError ? "The node does not answer." : error.message);
  $("trouble").hidden = false;
}

const addressOf = (run, kept = node) => `/runs/${encodeURIComponent(run)}${kept ? `?node=${encodeURIComponent(kept)}` : ""}`;

// A run whose process was killed has no other state than one that runs. A node of an earlier release can't tell them apart.
const standingOf = (run) => run.standing ?? run.state;

function showSame(inTerminal, inNotebook) {
  say($("in-terminal"), inTerminal);
  say($("in-notebook"), inNotebook);
}

// --- all runs ---------------------------------------------------------------------------------------------------

async function showList() {
  const runs = await ask("/runs", { limit: 500 }), picked = [];
  $("list").hidden = false;
  $("list-none").hidden = runs.length > 0;
  const nodes = new Set(runs.map((one) => one.node));
  const offer = () => {
    const more = picked.length - 2;
    $("compare").disabled = more !== 0;
    say($("compare-how"), more === -2 ? "Tick two runs to compare them." : more === -1 ? "Tick one more." : more ? `${picked.length} are ticked: untick ${more}.` : "");
  };
  $("compare").hidden = $("compare-how").hidden = runs.length < 2;
  offer();
  const draw = () => {
    const wanted = $("find-run").value.trim().toLowerCase();
    const shown = runs.filter((one) => !wanted || [one.program, one.kind, standingOf(one), one.by, one.metric, one.run_id, one.node_name].join(" ").toLowerCase().includes(wanted));
    sync($("run-rows"), shown, (one) => one.run_id, (one) => {
      const box = make("input", { type: "checkbox", "aria-label": `Compare ${one.run_id}` });
      box.addEventListener("change", () => {
        if (box.checked) picked.push(one);
        else picked.splice(picked.indexOf(one), 1);
        offer();
      });
      // What a heading says where there is room for a table, a phone reads beside the value.
      const cell = (name, says = null, ...inside) => make("td", { class: name, "data-says": says }, ...inside);
      return make("tr", {}, cell("", null, box), cell("name", null, make("a", { href: addressOf(one.run_id, nodes.size > 1 ? one.node : "") }, one.program)), cell("n value"), cell("n", "examples"), cell("nowrap", null, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), cell("soft", "metric"), cell("n soft", "begun"), cell("soft", "by"), cell("soft", "at"), cell("soft", null, make("code")));
    }, (row, one) => {
      const [box, , score, examples, state, metric, begun, by, at, id] = row.children;
      box.firstChild.checked = picked.includes(one); // it is made anew when a search lets it in again
      say(score, one.score === null ? "–" : one.score.toFixed(2));
      say(examples, one.examples === null ? "–" : whole(one.examples));
      set(state, "data-state", { done: "alive", running: "opening", failed: "dead" }[standingOf(one)]);
      say(state.lastChild, one.kind === "evaluation" ? standingOf(one) : `${one.kind}, ${standingOf(one)}`);
      say(metric, one.metric ?? "");
      say(begun, ago(one.created * 1000));
      say(by, one.by ?? "");
      say(at, one.node_name);
      say(id.firstChild, one.run_id);
    });
  };
  $("find-run").addEventListener("input", draw);
  $("compare").addEventListener("click", () => {
    const [before, after] = [...picked].sort((a, b) => a.created - b.created);
    location.href = besideOf(before.run_id, after.run_id, nodes.size > 1 ? before.node : "");
  });
  draw();
}

const besideOf = (before, after, kept = node) => `/runs/${encodeURIComponent(before)}/beside/${encodeURIComponent(after)}${kept ? `?node=${encodeURIComponent(kept)}` : ""}`;

// "small: 12 calls, 3,000 + 200 tokens, $0.0042"
const askedOf = (models) => models.map((one) => `${own(one.model)}: ${whole(one.answered + one.failed)} calls, ${whole(one.prompt_tokens)} + ${whole(one.completion_tokens)} tokens${one.cost_usd === null ? "" : `, ${usd(one.cost_usd)}`}`).join("; ");

// --- one run ----------------------------------------------------------------------------------------------------

// A named DSPy run stores forwards, and no scores.
function isScored(run) {
  return run.kind !== "dspy";
}

async function showRun(id) {
  let run = await ask(`/runs/${id}`), scores = null, hits = null, bar = null, trial = 0, drawn = -1;
  document.title = isScored(run) ? `${run.program} ${run.score.toFixed(1)} · meshnode` : `${run.run_id} · meshnode`;
  for (const section of ["about", "rows"]) $(section).hidden = false;
  showSame(`meshnode runs show ${run.run_id} --rows`, `meshnode.runs.load("${run.run_id}")`);
  const rows = new Rows((at) => ask(`/runs/${id}/rows`, { at: at.join(","), trial }), labelRow);
  rows.onOpen = async (index) => {
    const [row] = await ask(`/runs/${id}/rows`, { at: index, trial, whole: 1 });
    if (!row) return;
    const parts = [["What went in", row.input], ...(row.error ? [[row.error.said, row.error.traceback || "no traceback"]] : []), ["What came out", row.output], ...row.steps.map(([name, inputs, outputs], i) => [`Step ${i + 1}: ${name}`, { in: readable(inputs), out: readable(outputs) }])];
    const asked = askedOf(row.models);
    showRow(`Example ${row.index}`, [["score", isScored(run) ? scoreText(row.score) : "–"], ["time", seconds(row.seconds)], ["node", row.node || "–"], ["done", row.at ? new Date(row.at * 1000).toLocaleString() : "–"], ...(asked ? [["models", asked]] : [])], parts);
  };

  const select = () => {
    if (!scores) return;
    const failed = $("only-failed").checked ? new Set(scores.failed) : null, found = hits && new Set(hits), chosen = [];
    scores.index.forEach((index, i) => {
      const score = scores.score[i];
      if ((failed && !failed.has(index)) || (found && !found.has(index)) || (bar && (score < bar.low - 1e-9 || score > bar.high + 1e-9))) return;
      chosen.push([index, score]);
    });
    const order = $("order").value;
    if (order !== "index") chosen.sort((a, b) => (order === "worst" ? a[1] - b[1] : b[1] - a[1]) || a[0] - b[0]);
    scoreOf = new Map(chosen);
    failedOf = new Set(scores.failed);
    say($("rows-count"), `${chosen.length === scores.index.length ? "" : `${whole(chosen.length)} of `}${whole(scores.index.length)}`);
    rows.show(chosen.map(([index]) => index));
    drawSpread(spreadOf(scores.score), bar?.text ?? null, (one) => {
      bar = one;
      select();
    });
  };

  const look = async () => {
    if (run.done !== drawn || run.trials.length) {
      drawn = run.done;
      scores = await ask(`/runs/${id}/scores`, { trial });
      $("spread").hidden = !scores.index.length || !isScored(run);
      say($("spread-count"), `${whole(scores.index.length)} examples`);
      select();
    }
    drawAbout(run);
  };

  const pick = (number) => {
    trial = number;
    rows.known.clear();
    showCandidate(run, number);
    say($("rows-title"), `Rows of trial ${number}`);
    void look().catch(trouble);
  };

  let typed = 0;
  $("search").addEventListener("input", () => {
    clearTimeout(typed);
    typed = setTimeout(async () => {
      const text = $("search").value.trim();
      hits = text ? (await ask(`/runs/${id}/search`, { text, trial })).index : null;
      select();
    }, 250);
  });
  for (const control of ["only-failed", "order"]) $(control).addEventListener("change", select);
  $("row-before").onclick = () => rows.open(rows.at - 1);
  $("row-after").onclick = () => rows.open(rows.at + 1);

  if (run.trials.length) {
    $("course").hidden = false;
    drawTrials(run, pick);
    addEventListener("resize", () => drawTrials(run, pick));
    pick(run.summary.best ?? 0);
  } else await look();
  void offerOthers(run);
  while (standingOf(run) === "running") {
    await new Promise((wake) => setTimeout(wake, LOOK_MS));
    if (document.hidden) continue;
    run = await ask(`/runs/${id}`);
    if (run.trials.length) drawTrials(run, pick);
    await look();
  }
}

let scoreOf = new Map(), failedOf = new Set();

function labelRow(element, index, row) {
  const [number, meter, input, wanted, output] = element.children, score = scoreOf.get(index) ?? row?.score ?? 0;
  say(number, String(index));
  meter.firstChild.style.width = `${Math.max(0, Math.min(1, score)) * 100}%`;
  set(meter, "title", `score ${scoreText(score)}`);
  set(element, "class", `one${failedOf.has(index) ? " failed" : ""}`);
  set(element, "aria-label", row ? `Example ${index}, score ${scoreText(score)}: ${row.input ?? ""}; wanted ${row.wanted || "nothing named"}; ${row.error ?? row.output ?? ""}` : `Example ${index}`);
  say(input, row?.input ?? "");
  say(wanted, row?.wanted ?? "");
  say(output, row ? row.error ?? row.output ?? "" : "…");
}

// What a run has cost, as far as prices are known; "$0" would say that calls without one were free. Runs of the first
// releases don't tell how many there were.
function spentOf({ usd: known, unpriced_calls: unpriced }) {
  if (unpriced && known) return `${usd(known)}, and ${whole(unpriced)} ${unpriced === 1 ? "call" : "calls"} of unknown price`;
  return unpriced || (unpriced === undefined && !known) ? "price not known" : usd(known);
}

function drawAbout(run) {
  say($("about-title"), run.program);
  say($("where"), run.run_id);
  say($("about-state"), standingOf(run));
  $("about-go-on").hidden = !run.go_on;
  say($("about-go-on"), run.go_on ? `To go on with this run, ${run.go_on}.` : "");
  set($("about-state"), "data-state", { done: "good", failed: "bad" }[standingOf(run)]);
  const told = [["score", isScored(run) ? run.score.toFixed(2) : "–"]];
  if (run.trials.length) told.push(["from", String(run.summary.base_score ?? "–")], ["trials", String(run.trials.length)]);
  else told.push(["examples", whole(run.done)], ["failed", String(run.failed)]);
  told.push(["metric", run.metric ?? "–"], ["took", run.summary.seconds === undefined ? "–" : seconds(run.summary.seconds)], ["begun", new Date(run.created * 1000).toLocaleString()]);
  if (run.by) told.push(["by", run.by]);
  if (run.summary.spent) told.push(["spent", spentOf(run.summary.spent)]);
  if (run.models?.length) told.push(["models", askedOf(run.models)]); // a node of an earlier release tells none
  if (run.summary.nodes) told.push(["nodes", String(Object.keys(run.summary.nodes).length)]);
  figures($("about-figures"), told);
  $("about-program").hidden = run.state_of_program === null;
  say($("about-text"), pretty(run.state_of_program));
}

async function offerOthers(run) {
  const others = (await ask("/runs", { limit: 200 })).filter((one) => one.run_id !== run.run_id && one.program === run.program && one.kind === run.kind);
  $("beside-form").hidden = !others.length || run.kind !== "evaluation";
  $("beside-run").replaceChildren(...others.map((one) => make("option", { value: one.run_id }, `${one.score === null ? "–" : one.score.toFixed(2)} · ${new Date(one.created * 1000).toLocaleString()}`)));
  $("beside-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const other = others.find((one) => one.run_id === $("beside-run").value);
    location.href = other.created < run.created ? besideOf(other.run_id, run.run_id) : besideOf(run.run_id, other.run_id);
  });
}

// What a step had is JSON, or the beginning of it.
function readable(text) {
  try {
    return text ? JSON.parse(text) : "";
  } catch {
    return text;
  }
}

// --- two runs ---------------------------------------------------------------------------------------------------

async function showTwo(before, after) {
  const found = await ask(`/runs/${before}/beside/${after}`);
  $("versus").hidden = false;
  document.title = `${found.runs[1].program}: two runs · meshnode`;
  showSame(`meshnode runs diff ${before} ${after}`, `meshnode.runs.load("${before}").compare(meshnode.runs.load("${after}"))`);
  $("rows").hidden = !drawBeside(found);
  if ($("rows").hidden) return;
  $("rows").querySelectorAll(".check, #order, #search").forEach((control) => { control.hidden = true; });
  say($("rows-title"), "Changed rows");
  say($("rows-count"), found.changed.length < found.better + found.worse ? `the ${found.changed.length} that changed most` : "");
  const pairOf = new Map(found.changed.map((pair) => [pair[0], pair]));
  const both = async (indexes, given = {}) => {
    const at = (place) => indexes.map((index) => pairOf.get(index)[place]).join(",");
    const [old, now] = await Promise.all([ask(`/runs/${before}/rows`, { at: at(0), ...given }), ask(`/runs/${after}/rows`, { at: at(1), ...given })]);
    const later = new Map(now.map((row) => [row.index, row]));
    return old.map((row) => ({ ...row, later: later.get(pairOf.get(row.index)[1]) }));
  };
  const rows = new Rows(both, (element, index, row) => {
    const [number, meter, input, wanted, output] = element.children, [, , from, to] = pairOf.get(index);
    say(number, String(index));
    meter.firstChild.style.width = `${Math.max(0, Math.min(1, to)) * 100}%`;
    set(element, "class", `one ${to > from ? "better" : "worse"}`);
    set(meter, "title", `${scoreText(from)} → ${scoreText(to)}`);
    set(element, "aria-label", `Example ${index}: score ${scoreText(from)} before, ${scoreText(to)} after`);
    say(input, row?.input ?? "");
    say(wanted, row?.wanted ?? "");
    say(output, row ? `${own(row.error ?? row.output ?? "")} → ${own(row.later?.error ?? row.later?.output ?? "")}` : "…");
  });
  rows.onOpen = async (index) => {
    const [row] = await both([index], { whole: 1 }), [, , from, to] = pairOf.get(index);
    const told = (one) => (one.error ? `${one.error.said}\n${one.error.traceback}` : one.output);
    showRow(`Example ${index}`, [["before", scoreText(from)], ["after", scoreText(to)]], [["What went in", row.input], ["Before", told(row)], ["After", told(row.later)]]);
  };
  $("row-before").onclick = () => rows.open(rows.at - 1);
  $("row-after").onclick = () => rows.open(rows.at + 1);
  rows.show(found.changed.map((pair) => pair[0]));
}

// --- begin ------------------------------------------------------------------------------------------------------

offerTheme();
$("row-close").addEventListener("click", () => $("row").close());
$("row").addEventListener("keydown", (event) => {
  if (event.target.matches("pre")) return;
  if (event.key === "ArrowUp") $("row-before").click();
  else if (event.key === "ArrowDown") $("row-after").click();
});
(place[3] === "beside" ? showTwo(place[2], place[4]) : place[2] ? showRun(place[2]) : showList()).catch(trouble);
