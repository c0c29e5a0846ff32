// The evaluations that run now and those that ended lately, each with the way to its rows if its run is kept.
"use strict";

const FIND_MS = 5000;
const keptAt = new Map(); // a run's id, and that of the node which keeps it
let foundAt = -Infinity;

async function findKept() {
  if (document.hidden || performance.now() - foundAt < FIND_MS) return;
  foundAt = performance.now();
  try {
    const answer = await fetch("/data/runs");
    if (answer.ok) for (const run of await answer.json()) keptAt.set(run.run_id, run.node);
  } catch { /* the node is away: the page says so */ }
  draw();
}

function addressOfRun(run) {
  const at = keptAt.get(run);
  return `/runs/${encodeURIComponent(run)}${at === state.hello?.node_id ? "" : `?node=${encodeURIComponent(at)}`}`;
}

function drawEvaluations() {
  const found = [];
  for (const [id, glance] of state.nodes) for (const one of glance.evaluations) found.push({ ...one, id, key: `${id} ${one.number}` });
  $("evaluations-none").hidden = found.length > 0;
  if (found.some((one) => one.run && !keptAt.has(one.run))) void findKept();
  sync($("evaluations"), found, (one) => one.key,
    () => make("li", {}, make("div", { class: "row" }, make("b", {}, make("a")), make("span")), make("progress", { max: 1 }), make("div", { class: "row aside" }, make("span"), make("span")), make("div", { class: "aside" })),
    (item, one) => {
      const [top, bar, under, why] = item.children;
      say(top.firstChild.firstChild, one.program);
      set(top.firstChild.firstChild, "href", keptAt.has(one.run) ? addressOfRun(one.run) : null);
      say(top.lastChild, one.state === "running" ? (one.done === undefined ? "starting" : `score ${one.score}`) : `${one.state}${one.done === undefined ? "" : `, score ${one.score}`}`);
      if (one.total) bar.value = one.done / one.total;
      else if (one.state === "running") bar.removeAttribute("value");
      else bar.value = 1;
      set(bar, "aria-label", `Progress of ${one.program}`);
      say(under.firstChild, one.done === undefined ? "" : `${one.done}${one.total ? ` of ${one.total}` : ""} examples${one.failed ? `, ${one.failed} failed` : ""}, on ${Object.keys(one.nodes).length} node${Object.keys(one.nodes).length === 1 ? "" : "s"}`);
      sayWhole(under.lastChild, one.state === "running" && one.rate ? `${count(one.rate)}/s${one.seconds_left ? `, ${Math.ceil(one.seconds_left)} s left` : ""}` : `from ${nameOf(one.id)}`);
      showText(why, (one.state === "running" ? one.waiting : one.why) ?? "");
    });
}
