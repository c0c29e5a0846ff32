// /runs lists saved runs, /runs/RUN shows one and /runs/RUN/beside/OTHER compares two. All three use runs.html.
"use strict";

const place = location.pathname.split("/").map(decodeURIComponent); // "", "runs", RUN, "beside", OTHER
const node = new URLSearchParams(location.search).get("node") ?? "";
const POLL_MS = 3000; // for the stored rows and trials of an unfinished run; its progress is pushed

function request(path, given = {}) {
  const query = new URLSearchParams({ ...(node ? { node } : {}), ...given });
  return fetchJson(`/data${path}${query.size ? `?${query}` : ""}`);
}

async function fetchJson(url) {
  const response = await fetch(url);
  if (response.status === 401) showSignIn();
  const reported = await response.json();
  if (!response.ok) throw new Error(reported.error.message);
  return reported;
}

function showError(error) {
  setText($("trouble"), error instanceof TypeError ? "The node is not responding." : error.message);
  $("trouble").hidden = false;
}

const addressOf = (run, kept = node) => `/runs/${encodeURIComponent(run)}${kept ? `?node=${encodeURIComponent(kept)}` : ""}`;

function showCommands(inTerminal, inNotebook) {
  setText($("in-terminal"), inTerminal);
  setText($("in-notebook"), inNotebook);
}

// --- all runs ---------------------------------------------------------------------------------------------------

let drawPage = () => {};

async function showList() {
  let drawList = () => {};
  drawPage = () => {
    $("detached").hidden = !drawDetachedRuns().length;
    drawList();
  };
  listen(({ detached }) => {
    if (!detached) return;
    const unfinished = new Set(detached.filter(isUnfinished).map((one) => one.run));
    if (state.detached.some((one) => isUnfinished(one) && !unfinished.has(one.run))) void refreshList();
    state.detached = detached;
    draw();
  });
  const runs = [], picked = [];
  // A run that has ended leaves the panel above, so the list must show its outcome.
  async function refreshList() {
    const known = new Map(runs.map((one) => [one.run_id, one])), listed = await fetchOrNull("/data/runs?limit=500");
    if (listed) runs.splice(0, runs.length, ...listed.map((one) => Object.assign(known.get(one.run_id) ?? {}, one)));
    $("list-none").hidden = runs.length > 0;
    draw();
  }
  runs.splice(0, Infinity, ...await request("/runs", { limit: 500 }));
  void refreshRunSpend(runs);
  $("list").hidden = false;
  $("list-none").hidden = runs.length > 0;
  const nodes = new Set(runs.map((one) => one.node));
  const offer = () => {
    const more = picked.length - 2;
    $("compare").disabled = more !== 0;
    setText($("compare-how"), more === -2 ? "Tick two runs to compare them." : more === -1 ? "Tick one more." : more ? `${picked.length} are ticked: untick ${more}.` : "");
  };
  $("compare").hidden = $("compare-how").hidden = runs.length < 2;
  offer();
  const urlOf = (one) => addressOf(one.run_id, nodes.size > 1 ? one.node : "");
  drawList = () => {
    const wanted = $("find-run").value.trim().toLowerCase();
    const shown = runs.filter((one) => !wanted || [one.program, shownKind(one), runStatusOf(one), one.by, one.metric, one.run_id, one.node_name, one.name, one.model].join(" ").toLowerCase().includes(wanted));
    sync($("run-rows"), shown, (one) => one.run_id, (one) => {
      const box = make("input", { type: "checkbox", "aria-label": `Compare ${one.run_id}`, disabled: one.kind === "job" });
      box.addEventListener("change", () => {
        if (box.checked) picked.push(one);
        else picked.splice(picked.indexOf(one), 1);
        offer();
      });
      // On narrow screens, data-says labels the value in place of the column heading.
      const cell = (name, says = null, ...inside) => make("td", { class: name, "data-says": says }, ...inside);
      return make("tr", {}, cell("", null, box), cell("name", null, ...runTitle(one, urlOf(one))), cell("n value"), cell("n", "spent"), cell("n", "examples"), cell("nowrap", null, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), cell("soft", "metric"), cell("n soft", "started"), cell("soft", "by"), cell("soft", "on"), cell("soft", null, make("code")));
    }, (row, one) => {
      const [box, , score, spent, examples, status, metric, begun, by, at, id] = row.children;
      box.firstChild.checked = picked.includes(one); // filtering recreates the checkbox
      setText(score, one.score === null ? "–" : one.score.toFixed(2));
      setText(examples, one.examples === null ? "–" : formatNumber(one.examples));
      setText(spent, runSpend(one));
      set(status, "data-state", RUN_STATES[runStatusOf(one)]);
      setText(status.lastChild, [one.kind !== "evaluation" && shownKind(one), runStatusOf(one), one.mixed && "mixed"].filter(Boolean).join(", "));
      setText(metric, one.metric ?? "");
      setText(begun, ago(one.created * 1000));
      setText(by, one.by ?? "");
      setText(at, one.node_name);
      setText(id.firstChild, one.run_id);
    });
    return shown;
  };
  const drawAll = () => drawTradeoff(drawList(), urlOf);
  $("find-run").addEventListener("input", drawAll);
  addEventListener("resize", drawAll);
  $("compare").addEventListener("click", () => {
    const [before, after] = [...picked].sort((a, b) => a.created - b.created);
    location.href = comparisonUrl(before.run_id, after.run_id, nodes.size > 1 ? before.node : "");
  });
  drawAll();
}

const comparisonUrl = (before, after, kept = node) => `/runs/${encodeURIComponent(before)}/beside/${encodeURIComponent(after)}${kept ? `?node=${encodeURIComponent(kept)}` : ""}`;

// "small: 12 calls, 3,000 + 200 tokens, $0.0042"
const formatModelUsage = (models) => models.map((one) => `${isolate(one.model)}: ${counted(one.answered + one.failed, "call")}, ${formatNumber(one.prompt_tokens)} + ${formatNumber(one.completion_tokens)} tokens${one.cost_usd === null ? "" : `, ${usd(one.cost_usd)}`}`).join("; ");

// --- one run ----------------------------------------------------------------------------------------------------

// The rows of `meshnode run`, jobs and named DSPy runs have no scores.
function isScored(run) {
  return !["dspy", "job"].includes(run.kind) && run.metric !== NO_METRIC;
}

const isOptimization = (run) => run.kind === "optimisation";
const isSelection = (run) => run.kind === "selection";

async function showRun(id) {
  if (sweepOf(id)) void followSweep(sweepOf(id), id).catch(showError);
  if (sweepOf(id) === id) return showCommands(`meshnode runs status ${id}`, `mesh.jobs.get_sweep("${id}").progress()`);
  let run = await request(`/runs/${id}`), scores = null, hits = null, bar = null, trial = 0, drawn = -1;
  let hasPicked = false; // until the user picks a trial, the page follows the best one
  const hasScore = isScored(run) && !(isSelection(run) && run.summary.score === undefined);
  document.title = hasScore ? `${run.program} ${run.score.toFixed(1)} · meshnode` : `${run.name ?? run.run_id} · meshnode`;
  $("about").hidden = false;
  scoreScale = isSelection(run) ? 100 : 1;
  showCommands(`meshnode runs show ${run.run_id} --rows`, `meshnode.runs.load("${run.run_id}")`);
  const job = run.kind === "job" ? new JobPage(run) : null, history = new ScoreHistory();
  $("rows").classList.toggle("unscored", !isScored(run));
  const rows = new Rows((at) => request(`/runs/${id}/rows`, { at: at.join(","), trial }), labelRow);
  rows.onOpen = async (index) => {
    const [row] = await request(`/runs/${id}/rows`, { at: index, trial, whole: 1 });
    if (!row) return;
    if (job) return showRequest(row);
    const parts = [["Input", row.input], ...(row.error ? [[row.error.said, row.error.traceback || "no traceback"]] : []), [row.truncated ? "Output, truncated by max_tokens" : "Output", row.output], ...(row.feedback ? [["Feedback", row.feedback]] : []), ...row.steps.map(([name, inputs, outputs], i) => [`Step ${i + 1}: ${name}`, { in: readable(inputs), out: readable(outputs) }])];
    const asked = formatModelUsage(row.models);
    showRow(`Example ${row.index}`, [["score", isScored(run) ? scoreText(row.score) : "–"], ...Object.entries(row.scores ?? {}).map(([name, score]) => [`score ${name}`, scoreText(score)]), ["time", seconds(row.seconds)], ["node", row.node || "–"], ["finished", row.at ? new Date(row.at * 1000).toLocaleString() : "–"], ...(asked ? [["models", asked]] : [])], parts);
  };

  const select = (keepsPosition = false) => {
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
    setText($("rows-count"), `${chosen.length === scores.index.length ? "" : `${formatNumber(chosen.length)} of `}${formatNumber(scores.index.length)}`);
    $("rows").hidden = !scores.index.length;
    rows.show(chosen.map(([index]) => index), keepsPosition);
    drawHistogram(histogramOf(scores.score), bar?.text ?? null, (one) => {
      bar = one;
      select();
    });
  };

  const refresh = async () => {
    if (run.done !== drawn || isOptimization(run) || isSelection(run)) {
      drawn = run.done;
      scores = await request(`/runs/${id}/scores`, { trial });
      $("spread").hidden = !scores.index.length || !isScored(run);
      setText($("spread-count"), counted(scores.index.length, "example"));
      select(true);
    }
    history.show(run);
    if (job) await job.refresh(run);
    else drawAbout(run);
  };

  const search = async () => {
    const text = $("search").value.trim();
    hits = text ? (await request(`/runs/${id}/search`, { text, trial })).index : null;
    select();
  };

  const showTrial = async (number) => {
    if (number !== trial) {
      trial = number;
      rows.known.clear();
      const found = await request(`/runs/${run.run_id}`, { trial });
      if (number !== trial) return; // the user has picked another
      run = found;
      scores = await request(`/runs/${id}/scores`, { trial });
      await search();
    }
    if (isSelection(run)) return setText($("rows-title"), `Held-out rows ${trial && run.summary.demos !== 0 ? "with" : "without"} demos`);
    drawTrials(run, pick, trial);
    showCandidate(run, trial);
    setText($("rows-title"), `Rows of trial ${trial}`);
  };

  const pick = (number) => {
    hasPicked = true;
    void showTrial(number).catch(showError);
  };

  const update = async () => {
    if (isOptimization(run)) await showTrial(hasPicked ? trial : standingOf(run).best ?? 0);
    if (isSelection(run)) await showTrial(hasPicked ? trial : WITH_DEMOS);
    await refresh();
  };

  let typed = 0;
  $("search").addEventListener("input", () => {
    clearTimeout(typed);
    typed = setTimeout(search, 250);
  });
  $("with-demos").hidden = !isSelection(run);
  $("with-demos").addEventListener("change", () => pick(Number($("with-demos").value)));
  for (const control of ["only-failed", "order"]) $(control).addEventListener("change", () => select());
  $("row-before").onclick = () => rows.open(rows.at - 1);
  $("row-after").onclick = () => rows.open(rows.at + 1);

  $("course").hidden = !isOptimization(run);
  if (isOptimization(run)) addEventListener("resize", () => drawTrials(run, pick, trial));
  if (isSelection(run)) addEventListener("resize", () => drawSizes(run));
  await update();
  void initCompareForm(run);
  if (!isInProgress(run)) return;
  let wake = () => {}, stage = null;
  drawPage = () => job || drawFigures(withProgress(run));
  listen((sections) => {
    for (const name of ["detached", "evaluations"]) state[name] = sections[name] ?? state[name];
    const live = progressOf(run), before = stage;
    stage = live ? `${live.status ?? live.state} ${isOptimization(run) && live.done}` : "";
    if (stage !== before) wake();
    draw();
  });
  while (isInProgress(run)) {
    await new Promise((resolve) => setTimeout(wake = resolve, POLL_MS));
    if (document.hidden) continue;
    try {
      const asked = trial, found = await request(`/runs/${run.run_id}`, { trial });
      if (asked !== trial) continue;
      run = found;
      await update();
      $("trouble").hidden = true;
    } catch (error) {
      showError(error); // the run may be moving to another host
    }
  }
  stopListening();
}

const isInProgress = (run) => ["queued", "running", "paused"].includes(runStatusOf(run));
const progressOf = (run) => [...state.detached, ...state.evaluations].find((one) => one.run === run.run_id);

// Return an evaluation with its pushed progress, if that is ahead of the stored rows.
function withProgress(run) {
  const live = run.kind === "evaluation" && isInProgress(run) && progressOf(run);
  return live?.done > run.done ? { ...run, done: live.done, score: live.score ?? run.score, failed: live.failed ?? run.failed } : run;
}

let scoreOf = new Map(), failedOf = new Set();

function labelRow(element, index, row) {
  const [number, meter, input, wanted, output] = element.children, score = scoreOf.get(index) ?? row?.score ?? 0;
  setText(number, String(index));
  meter.firstChild.style.width = `${Math.max(0, Math.min(1, score)) * 100}%`;
  set(meter, "title", `score ${scoreText(score)}`);
  set(element, "class", `one${failedOf.has(index) ? " failed" : ""}`);
  set(element, "aria-label", row ? `Example ${index}, score ${scoreText(score)}: ${row.input ?? ""}; expected ${row.wanted || "not specified"}; ${row.error ?? row.output ?? ""}` : `Example ${index}`);
  if ($("rows").matches(".requests")) set(element, "aria-label", `Request ${index}: ${row?.input ?? ""}; ${row?.error ?? row?.output ?? ""}`);
  setText(input, row?.input ?? "");
  setText(wanted, row && $("rows").matches(".requests") ? usageCell(row) : row?.wanted ?? "");
  setText(output, row ? `${row.truncated ? "[truncated] " : ""}${row.error ?? row.output ?? ""}` : "…");
}

function drawWarnings(list, warnings = []) {
  list.hidden = !warnings.length;
  if (list.textContent !== warnings.join("")) list.replaceChildren(...warnings.map((text) => make("li", {}, text)));
}

function drawHeading(run) {
  drawWarnings($("about-warnings"), run.warnings);
  setText($("about-title"), run.program);
  setText($("where"), run.run_id);
  setText($("about-state"), runStatusOf(run));
  $("about-go-on").hidden = !run.go_on;
  setText($("about-go-on"), run.go_on ? `To resume this run, ${run.go_on}.` : "");
  set($("about-state"), "data-state", PILL_STATES[runStatusOf(run)]);
  $("about").classList.toggle("paused", runStatusOf(run) === "paused");
}

function drawFigures(run) {
  const displayed = isOptimization(run) ? optimizationStatsOf(run) : isSelection(run) ? selectionStatsOf(run)
    : [bestScoreOf(run) ?? ["score", isScored(run) ? run.score.toFixed(2) : "–"], ["examples", formatNumber(run.done)], ["failed", String(run.failed)]];
  if (isScored(run) && run.interval) displayed.push(["95 % interval", formatInterval(run.interval)]);
  for (const [name, score] of Object.entries(run.summary.scores ?? {})) displayed.push([`score ${name}`, score.toFixed(2)]);
  if (run.summary.cached) displayed.push(["rows with a cached response", formatNumber(run.summary.cached)]);
  if (run.summary.truncated) displayed.push(["truncated by max_tokens", String(run.summary.truncated)]);
  if (run.summary.latency_s?.median) displayed.push(["median latency", seconds(run.summary.latency_s.median)]);
  if (run.name) displayed.push(["name", run.name]);
  if (run.summary.infrastructure_failed) displayed.push(["infrastructure failures", String(run.summary.infrastructure_failed)]);
  displayed.push(["metric", run.metric ?? "–"], ["duration", run.summary.seconds === undefined ? "–" : seconds(run.summary.seconds)], ["started", new Date(run.created * 1000).toLocaleString()]);
  if (run.by) displayed.push(["by", run.by]);
  const spent = run.progress?.spent ?? run.summary.spent;
  if (spent) displayed.push(["spent", spentOf(spent)]);
  if (run.models?.length) displayed.push([isSelection(run) ? "models, for the held-out test with and without demos" : "models", formatModelUsage(run.models)]);
  if (run.summary.nodes) displayed.push(["nodes", String(Object.keys(run.summary.nodes).length)]);
  drawStats($("about-figures"), displayed);
}

function drawAbout(run) {
  drawHeading(run);
  drawFigures(withProgress(run));
  if (isSelection(run)) drawSelection(run);
  $("about-conditions").hidden = !Object.keys(run.conditions ?? {}).length;
  $("about-conditions-list").replaceChildren(fieldsOf(run.conditions ?? {}));
  $("about-program").hidden = run.state_of_program === null;
  setText($("about-text"), pretty(run.state_of_program));
}

async function initCompareForm(run) {
  const others = (await request("/runs", { limit: 200 })).filter((one) => one.run_id !== run.run_id && one.program === run.program && one.kind === run.kind);
  $("beside-form").hidden = !others.length || run.kind !== "evaluation";
  $("beside-run").replaceChildren(...others.map((one) => make("option", { value: one.run_id }, `${one.score === null ? "–" : one.score.toFixed(2)} · ${new Date(one.created * 1000).toLocaleString()}`)));
  $("beside-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const other = others.find((one) => one.run_id === $("beside-run").value);
    location.href = other.created < run.created ? comparisonUrl(other.run_id, run.run_id) : comparisonUrl(run.run_id, other.run_id);
  });
}

// A step's input or output is JSON, possibly truncated.
function readable(text) {
  try {
    return text ? JSON.parse(text) : "";
  } catch {
    return text;
  }
}

// --- two runs ---------------------------------------------------------------------------------------------------

async function showComparison(before, after) {
  const found = await request(`/runs/${before}/beside/${after}`);
  $("versus").hidden = false;
  document.title = `${found.runs[1].program}: two runs · meshnode`;
  showCommands(`meshnode runs diff ${before} ${after}`, `meshnode.runs.load("${before}").compare(meshnode.runs.load("${after}"))`);
  $("rows").hidden = !drawComparison(found);
  if ($("rows").hidden) return;
  $("rows").querySelectorAll(".check, #order, #search").forEach((control) => { control.hidden = true; });
  setText($("rows-title"), "Changed rows");
  setText($("rows-count"), found.changed.length < found.better + found.worse ? `the ${found.changed.length} that changed most` : "");
  const pairOf = new Map(found.changed.map((pair) => [pair[0], pair]));
  const both = async (indexes, given = {}) => {
    const at = (side) => indexes.map((index) => pairOf.get(index)[side]).join(",");
    const load = (run, side) => request(`/runs/${run}/rows`, { at: at(side), trial: found.trials?.[side] ?? 0, ...given });
    const [old, now] = await Promise.all([before, after].map(load));
    const later = new Map(now.map((row) => [row.index, row]));
    return old.map((row) => ({ ...row, later: later.get(pairOf.get(row.index)[1]) }));
  };
  const rows = new Rows(both, (element, index, row) => {
    const [number, meter, input, wanted, output] = element.children, [, , from, to] = pairOf.get(index);
    setText(number, String(index));
    meter.firstChild.style.width = `${Math.max(0, Math.min(1, to)) * 100}%`;
    set(element, "class", `one ${to > from ? "better" : "worse"}`);
    set(meter, "title", `${scoreText(from)} → ${scoreText(to)}`);
    set(element, "aria-label", `Example ${index}: score ${scoreText(from)} before, ${scoreText(to)} after`);
    setText(input, row?.input ?? "");
    setText(wanted, row && $("rows").matches(".requests") ? usageCell(row) : row?.wanted ?? "");
    setText(output, row ? `${isolate(row.error ?? row.output ?? "")} → ${isolate(row.later?.error ?? row.later?.output ?? "")}` : "…");
  });
  rows.onOpen = async (index) => {
    const [row] = await both([index], { whole: 1 }), [, , from, to] = pairOf.get(index);
    const displayed = (one) => (one.error ? `${one.error.said}\n${one.error.traceback}` : one.output);
    showRow(`Example ${index}`, [["before", scoreText(from)], ["after", scoreText(to)]], [["Input", row.input], ["Before", displayed(row)], ["After", displayed(row.later)]]);
  };
  $("row-before").onclick = () => rows.open(rows.at - 1);
  $("row-after").onclick = () => rows.open(rows.at + 1);
  rows.show(found.changed.map((pair) => pair[0]));
}

// --- startup --------------------------------------------------------------------------------------------------------

initTheme();
$("row-close").addEventListener("click", () => $("row").close());
$("row").addEventListener("keydown", (event) => {
  if (event.target.matches("pre")) return;
  if (event.key === "ArrowUp") $("row-before").click();
  else if (event.key === "ArrowDown") $("row-after").click();
});
(place[3] === "beside" ? showComparison(place[2], place[4]) : place[2] ? showRun(place[2]) : showList()).catch(showError);
