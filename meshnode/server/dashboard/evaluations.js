// The evaluations and optimizations that nodes are running for a waiting caller, with links to their stored runs.
"use strict";

// Returns the evaluations shown. A detached one is listed with the detached runs, and a stored one that has ended
// with the recent runs.
function drawEvaluations() {
  const stored = new Map((state.runs ?? []).map((run) => [run.run_id, run])), detached = new Set(state.detached.map((run) => run.run));
  const found = state.evaluations.map((one) => ({ ...one, key: `${one.node_id} ${one.number}` }))
    .filter((one) => !detached.has(one.run) && (one.state === "running" || !one.run));
  sync($("evaluations"), found, (one) => one.key,
    () => make("li", {}, make("div", { class: "row" }, make("b", {}, make("a")), make("span")), make("progress", { max: 1 }), make("div", { class: "row aside" }, make("span"), make("span")), make("div", { class: "aside" })),
    (item, one) => {
      const [top, bar, under, why] = item.children;
      setText(top.firstChild.firstChild, one.program);
      set(top.firstChild.firstChild, "href", stored.has(one.run) ? addressOfRun(stored.get(one.run)) : null);
      setText(top.lastChild, one.scored === false ? one.state : one.state === "running" ? (one.done === undefined ? "starting" : `score ${one.score}`) : `${one.state}${one.done === undefined ? "" : `, score ${one.score}`}`);
      if (one.total) bar.value = one.done / one.total;
      else if (one.state === "running") bar.removeAttribute("value");
      else bar.value = 1;
      set(bar, "aria-label", `Progress of ${one.program}`);
      setText(under.firstChild, one.done === undefined ? "" : `${one.done}${one.total ? ` of ${one.total}` : ""} ${one.kind === "evaluation" ? "examples" : "trials"}${one.failed ? `, ${one.failed} failed` : ""}${one.node_count ? `, on ${one.node_count} node${one.node_count === 1 ? "" : "s"}` : ""}${one.spent ? ` · spent ${spentOf(one.spent)}` : ""}`);
      setTextAndTitle(under.lastChild, one.state === "running" && one.rate ? `${count(one.rate)}/s${one.seconds_left ? `, ${Math.ceil(one.seconds_left)} s left` : ""}` : `from ${nameOf(one.node_id)}`);
      showText(why, (one.state === "running" ? one.waiting : one.why) ?? "");
    });
  return found;
}
