// Recent runs panel: the newest runs and jobs that are not listed as running, with score and spend.
"use strict";

const RECENT_RUNS = 8;
const LIST_DELAY_MS = 2000; // lets a new run reach its store, and bounds the rate of requests

let listedWork = "[]", isListDue = false;

async function refreshRecentRuns() {
  const runs = await fetchOrNull("/data/runs?limit=20");
  if (!runs) return;
  state.runs = runs;
  draw();
  await refreshRunSpend(runs);
}

// Listing runs queries every node, so do it only after work has started or ended.
function refreshRunsOnChange() {
  const evaluations = [...state.nodes.values()].flatMap((status) => status.evaluations);
  const work = JSON.stringify([...state.detached, ...evaluations].map((one) => [one.run, one.status ?? one.state]));
  if (work === listedWork || isListDue) return;
  isListDue = true;
  setTimeout(async () => {
    await refreshRecentRuns();
    [listedWork, isListDue] = [work, false];
    draw();
  }, LIST_DELAY_MS);
}

const addressOfRun = (run) => `/runs/${encodeURIComponent(run.run_id)}${run.node === state.hello?.node_id ? "" : `?node=${encodeURIComponent(run.node)}`}`;

// running: the ids of the runs that the panel above shows in progress.
function drawRecentRuns(running) {
  const runs = (state.runs ?? []).filter((run) => !running.has(run.run_id)).slice(0, RECENT_RUNS);
  $("recent").hidden = !runs.length;
  sync($("recent-rows"), runs, (run) => run.run_id,
    (run) => make("tr", {}, make("td", { class: "name title" }, ...runTitle(run, addressOfRun(run))), make("td", { class: "soft optional" }, run.kind), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n value", "n", "n soft optional", "soft optional"].map((name) => make("td", { class: name }))),
    (row, run) => {
      const [title, , status, score, spent, started, by] = row.children;
      set(title.firstChild, "href", addressOfRun(run));
      set(status, "data-state", RUN_STATES[runStatusOf(run)]);
      setText(status.lastChild, runStatusOf(run));
      setText(score, run.score === null ? "–" : run.score.toFixed(2));
      setText(spent, runSpend(run));
      setText(started, ago(run.created * 1000));
      setText(by, run.by ?? "");
    });
}
