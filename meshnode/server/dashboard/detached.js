// Shared by / and /runs: cells of run lists, and the unfinished detached runs with progress, spend and a cancel button.
"use strict";

const watchedRuns = new Set(); // a run that ends while the page is open stays listed

const isUnfinished = (run) => ["queued", "running", "paused"].includes(run.status);

const RUN_STATES = { done: "alive", running: "opening", failed: "dead" }; // reuses the member state colours

// A killed run still has the state "running". `standing` distinguishes the two, but older releases do not send it.
const runStatusOf = (run) => run.standing ?? run.state;

const runTitle = (run, href) => [make("a", { href }, run.program), make("span", { class: "soft" }, [run.name, run.model].filter(Boolean).map((label) => ` · ${label}`).join(""))];

// Format the spend of a listed run: as stored with it, or else as the mesh has recorded it.
function runSpend(run) {
  const spent = run.spent ?? state.runSpend.get(run.run_id);
  if (spent?.usd || run.cost_usd) return usd(spent?.usd || run.cost_usd);
  return spent ? spentOf(spent) : "–";
}

function formatEta(left) {
  const minutes = Math.round(left / 60);
  if (left < 90) return `${Math.ceil(left)} s`;
  return minutes < 90 ? `${minutes} min` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

function describeProgress(run) {
  const { failed = run.failed, infrastructure_failed: infrastructure, seconds_left: left } = run.progress ?? {};
  return [
    run.kind === "job" ? `${formatNumber(run.done)} ${run.done === 1 ? "response" : "responses"}` : `${formatNumber(run.done)} of ${formatNumber(run.total)} ${run.kind === "evaluation" ? "rows" : "trials"}`,
    run.score !== null && run.metric !== NO_METRIC && run.done > 0 && `${run.kind === "evaluation" ? "score" : "best score"} ${run.score.toFixed(2)}`,
    failed && `${formatNumber(failed)} failed${infrastructure ? ` (${formatNumber(infrastructure)} infrastructure)` : ""}`,
    left && `about ${formatEta(left)} left`,
    run.spent_usd !== null && `spent ${run.progress?.spent ? spentOf(run.progress.spent) : spentOf({ usd: run.spent_usd, unconfirmed_usd: run.unconfirmed_usd })}`,
    run.budget !== null && `budget ${usd(run.budget)}`,
    run.status === "running" && `${run.kind === "job" ? "on" : "coordinator"} ${isolate(run.owner)}`,
    run.by && `by ${isolate(run.by)}`,
  ].filter(Boolean).join(" · ");
}

// Returns the runs shown.
function drawDetachedRuns() {
  const runs = state.detached;
  for (const run of runs.filter(isUnfinished)) watchedRuns.add(run.run);
  const shown = runs.filter((run) => watchedRuns.has(run.run));
  $("detached-stale").hidden = !state.stale.has("detached");
  sync($("detached-runs"), shown, (run) => run.run, (run) => {
    const title = run.name || run.run;
    const cancel = make("button", { type: "button", class: "quiet", "aria-label": `Cancel ${title}` }, "Cancel");
    cancel.addEventListener("click", () => confirmCancel(run));
    const link = make("a", { href: `/runs/${encodeURIComponent(run.run)}` }, `${isolate(run.program)}: ${title}`);
    return make("li", {}, make("div", { class: "row" }, make("b", {}, link), make("span", { class: "pill" }), cancel),
      make("progress", { max: run.total, "aria-label": `Progress of ${title}` }), make("div", { class: "aside" }), make("div", { class: "aside" }));
  }, (item, run) => {
    const [top, bar, details, reason] = item.children, [, status, cancel] = top.children;
    setText(status, run.status);
    set(status, "data-state", { done: "good", failed: "bad" }[run.status]);
    cancel.hidden = !isUnfinished(run);
    if (run.kind === "job") drawBudget(bar, run.spent_usd, run.budget, run.name || run.run); // its total is unknown
    else bar.value = run.done;
    setText(details, describeProgress(run));
    showText(reason, run.reason);
  });
  return shown;
}

function confirmCancel(run) {
  const field = make("input", { type: "password", autocomplete: "off", required: "" });
  const error = make("p", { class: "error", role: "alert" }), keep = make("button", { type: "button", class: "quiet" }, "Keep run");
  const form = make("form", {},
    make("h3", { id: "cancel-run-title" }, `Cancel ${run.name || run.run}?`),
    make("p", { class: "aside" }, "Its finished rows stay. A cancelled run cannot be resumed."),
    make("label", {}, "Token ", field),
    make("p", { class: "aside" }, "Run ", make("code", {}, "meshnode dashboard --token"), " to get this node's token. It is stored only in this tab."),
    error, make("div", { class: "buttons" }, keep, make("button", { type: "submit" }, "Cancel run")));
  const dialog = make("dialog", { "aria-labelledby": "cancel-run-title" }, form);
  field.value = token;
  keep.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    token = field.value.trim();
    try {
      const response = await fetch(`/detached-runs/${encodeURIComponent(run.run)}/cancel`, { method: "POST", headers: { authorization: `Bearer ${token}`, "content-type": "application/json" }, body: "{}" });
      if (response.status === 401) token = "";
      if (response.ok) dialog.close();
      else setText(error, response.status === 401 ? "Invalid token for this node." : (await response.json()).error.message);
    } catch {
      setText(error, "The node is not responding.");
    }
  });
  document.body.append(dialog);
  dialog.showModal();
}
