// Evaluations panel: running and recent evaluations, with links to their saved runs.
"use strict";

const FIND_MS = 5000;
const runNodes = new Map(); // run id -> id of the node that stores it
let foundAt = -Infinity;

async function findSavedRuns() {
  if (document.hidden || performance.now() - foundAt < FIND_MS) return;
  foundAt = performance.now();
  try {
    const response = await fetch("/data/runs");
    if (response.ok) for (const run of await response.json()) runNodes.set(run.run_id, run.node);
  } catch { /* node unreachable: the connection indicator shows it */ }
  draw();
}

function addressOfRun(run) {
  const at = runNodes.get(run);
  return `/runs/${encodeURIComponent(run)}${at === state.hello?.node_id ? "" : `?node=${encodeURIComponent(at)}`}`;
}

function drawEvaluations() {
  const found = [];
  for (const [id, status] of state.nodes) for (const one of status.evaluations) found.push({ ...one, id, key: `${id} ${one.number}` });
  $("evaluations-none").hidden = found.length > 0;
  if (found.some((one) => one.run && !runNodes.has(one.run))) void findSavedRuns();
  sync($("evaluations"), found, (one) => one.key,
    () => make("li", {}, make("div", { class: "row" }, make("b", {}, make("a")), make("span")), make("progress", { max: 1 }), make("div", { class: "row aside" }, make("span"), make("span")), make("div", { class: "aside" })),
    (item, one) => {
      const [top, bar, under, why] = item.children;
      setText(top.firstChild.firstChild, one.program);
      set(top.firstChild.firstChild, "href", runNodes.has(one.run) ? addressOfRun(one.run) : null);
      setText(top.lastChild, one.scored === false ? one.state : one.state === "running" ? (one.done === undefined ? "starting" : `score ${one.score}`) : `${one.state}${one.done === undefined ? "" : `, score ${one.score}`}`);
      if (one.total) bar.value = one.done / one.total;
      else if (one.state === "running") bar.removeAttribute("value");
      else bar.value = 1;
      set(bar, "aria-label", `Progress of ${one.program}`);
      setText(under.firstChild, one.done === undefined ? "" : `${one.done}${one.total ? ` of ${one.total}` : ""} examples${one.failed ? `, ${one.failed} failed` : ""}, on ${Object.keys(one.nodes).length} node${Object.keys(one.nodes).length === 1 ? "" : "s"}`);
      setTextAndTitle(under.lastChild, one.state === "running" && one.rate ? `${count(one.rate)}/s${one.seconds_left ? `, ${Math.ceil(one.seconds_left)} s left` : ""}` : `from ${nameOf(one.id)}`);
      showText(why, (one.state === "running" ? one.waiting : one.why) ?? "");
    });
}
