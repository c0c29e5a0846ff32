// Recent runs panel: the newest runs and jobs that are not listed as running, with score and spend.
"use strict";

const RECENT_RUNS = 8;
const LIST_DELAY_MS = 2000; // lets a new run reach its store, and bounds the rate of requests

let listedWork = new Set(), isListDue = false;

// nodes: the ids of the nodes to ask. Without them, every node is asked.
async function refreshRecentRuns(nodes) {
  const runs = await fetchOrNull(`/data/runs?limit=20${nodes ? `&from=${[...nodes].map(encodeURIComponent)}` : ""}`);
  if (!runs) return;
  const others = nodes ? (state.runs ?? []).filter((old) => !nodes.has(old.node) && !runs.some((run) => run.run_id === old.run_id)) : [];
  state.runs = [...runs, ...others].sort((a, b) => b.created - a.created).slice(0, 20);
  draw();
  await refreshRunSpend(state.runs);
}

// After work has started or ended, list the runs of the nodes that store it.
function refreshRunsOnChange() {
  const idsOf = (names) => state.members.filter((one) => names.includes(one.name)).map((one) => one.node_id);
  const work = new Map([
    ...state.detached.map((one) => [`${one.run} ${one.status}`, idsOf(one.copies)]),
    ...state.evaluations.map((one) => [`${one.run} ${one.state}`, [one.node_id]]),
  ]);
  const changed = [...work].filter(([key]) => !listedWork.has(key));
  if (!changed.length || isListDue) return;
  isListDue = true;
  setTimeout(async () => {
    await refreshRecentRuns(new Set(changed.flatMap(([, nodes]) => nodes)));
    [listedWork, isListDue] = [new Set(work.keys()), false];
    draw();
  }, LIST_DELAY_MS);
}

const addressOfRun = (run) => `/runs/${encodeURIComponent(run.run_id)}${run.node === state.hello?.node_id ? "" : `?node=${encodeURIComponent(run.node)}`}`;

// running: the ids of the runs that the panel above shows in progress.
function drawRecentRuns(running) {
  const runs = (state.runs ?? []).filter((run) => !running.has(run.run_id)).slice(0, RECENT_RUNS);
  $("recent").hidden = !runs.length;
  sync($("recent-rows"), runs, (run) => run.run_id,
    (run) => make("tr", {}, make("td", { class: "name title" }, ...runTitle(run, addressOfRun(run))), make("td", { class: "soft optional" }, shownKind(run)), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n value", "n", "n soft optional", "soft optional"].map((name) => make("td", { class: name }))),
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
