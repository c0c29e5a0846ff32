// Shared by / and /runs: cells of run lists, and the unfinished detached runs with progress, spend and a cancel button.
"use strict";

const isUnfinished = (run) => ["queued", "running", "paused"].includes(run.status);

const reasonWithAdvice = (run) => [run.reason, run.reason && run.pause?.advice].filter(Boolean).join("; ");
const ALL_FAILED = "all rows failed";
const RUN_STATES = { done: "alive", running: "opening", paused: "paused", failed: "dead", [ALL_FAILED]: "dead" }; // reuses the member state colors
const PILL_STATES = { done: "good", paused: "paused", failed: "bad", [ALL_FAILED]: "bad" };

// A killed run still has the state "running". `standing` distinguishes the two.
function runStatusOf(run) {
  const status = run.standing ?? run.state;
  const hasOnlyFailures = run.kind !== "job" && run.failed > 0 && run.failed === (run.done ?? run.examples);
  return status === "done" && hasOnlyFailures ? ALL_FAILED : status;
}

// Stores and JSON keep the spelling of earlier releases.
const shownKind = (run) => (run.kind === "optimisation" ? "optimization" : run.kind);

const runTitle = (run, href) => [make("a", { href }, run.program), make("span", { class: "soft" }, [run.name, run.model].filter(Boolean).map((label) => ` · ${label}`).join(""))];

// Format the spend of a listed run: as stored with it, or else as the mesh has recorded it.
function runSpend(run) {
  const spent = run.spent ?? state.runSpend.get(run.run_id);
  if (spent?.usd || run.cost_usd) return spentOf({ usd: spent?.usd || run.cost_usd, lacks: spent?.lacks });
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
    run.kind === "job" ? `${formatNumber(run.done)} ${run.done === 1 ? "response" : "responses"}` : `${formatNumber(run.done)} of ${formatNumber(run.total)} ${run.unit || (run.kind === "evaluation" ? "rows" : "trials")}`,
    run.score !== null && run.metric !== NO_METRIC && run.done > 0 && `${["evaluation", "job", "selection"].includes(run.kind) ? "score" : "best score"} ${run.score.toFixed(2)}`,
    failed && `${formatNumber(failed)} failed${infrastructure ? ` (${formatNumber(infrastructure)} infrastructure)` : ""}`,
    left && `about ${formatEta(left)} left`,
    run.spent_usd !== null && `spent ${spentOf({ ...(run.progress?.spent ?? { usd: run.spent_usd, unconfirmed_usd: run.unconfirmed_usd }), lacks: run.spend_lacks })}`,
    run.budget !== null && `budget ${usd(run.budget)}`,
    run.status === "running" && `${run.kind === "job" ? "on" : "coordinator"} ${isolate(run.owner)}`,
    run.by && `by ${isolate(run.by)}`,
  ].filter(Boolean).join(" · ");
}

// Returns the runs shown.
function drawDetachedRuns() {
  const shown = state.detached.filter(isUnfinished);
  setText($("detached-title"), shown.some((run) => run.status === "paused") ? "Queued, running and paused" : "Queued and running");
  $("detached-stale").hidden = !state.stale.has("detached");
  sync($("detached-runs"), shown, (run) => run.run, (run) => {
    const title = run.name || run.run;
    const cancel = make("button", { type: "button", class: "quiet", "aria-label": `Cancel ${title}` }, "Cancel");
    cancel.addEventListener("click", () => confirmCancel(run));
    const link = make("a", { href: `/runs/${encodeURIComponent(run.run)}` }, `${isolate(run.program)}: ${title}`);
    return make("li", {}, make("div", { class: "row" }, make("b", {}, link), make("span", { class: "pill" }), cancel),
      make("div", { class: "gauge" }, make("progress", { max: run.total, "aria-label": `Progress of ${title}` }), make("span", { class: "aside" })),
      make("div", { class: "aside" }), make("div", { class: "aside" }));
  }, (item, run) => {
    const [top, gauge, details, reason] = item.children, [bar, share] = gauge.children, [, status] = top.children;
    setText(status, run.status);
    set(status, "data-state", PILL_STATES[run.status]);
    item.classList.toggle("paused", run.status === "paused");
    if (run.kind === "job") drawBudget(bar, run.spent_usd, run.budget, run.name || run.run); // its total is unknown
    else bar.value = run.done;
    showText(share, run.kind === "job" && run.budget ? `${Math.round((100 * (run.spent_usd ?? 0)) / run.budget)} % of the budget is spent` : "");
    setText(details, describeProgress(run));
    showText(reason, reasonWithAdvice(run));
  });
  return shown;
}

function confirmCancel(run, done) {
  const note = run.kind === "job" ? "Its responses and files stay." : "Its finished rows stay.";
  confirmAction(run, "cancel", { verb: "Cancel", note: `${note} A cancelled run cannot be resumed.`, dismiss: "Keep run", done });
}

function confirmResume(run, done) {
  const budget = make("input", { type: "number", min: "0", step: "any", placeholder: run.budget ? String(run.budget) : "none" });
  const isOwnBudget = run.pause?.cause === "own_budget";
  if (isOwnBudget) budget.value = run.pause.advised_budget_usd;
  const otherBudget = run.pause?.account && !isOwnBudget ? `The budget of ${run.pause.account} has paused it; ${run.pause.advice}. ` : "";
  const note = `${otherBudget}It has spent ${usd(run.spent_usd ?? 0)}, which a new budget includes. Leave the field empty to keep the current one.`;
  const body = () => (budget.value ? { budget_usd: Number(budget.value) } : {});
  confirmAction(run, "resume", { verb: "Resume", note, dismiss: "Close", fields: [make("label", {}, "Total budget in USD ", budget)], body, done });
}

// Ask for confirmation, and post an action of a detached run. done: called after it has succeeded.
function confirmAction(run, action, { verb, note, dismiss, fields = [], body = () => ({}), done }) {
  const error = make("p", { class: "error", role: "alert" }), keep = make("button", { type: "button", class: "quiet" }, dismiss);
  const form = make("form", {},
    make("h3", { id: "run-action-title" }, `${verb} ${run.name || run.run}?`),
    make("p", { class: "aside" }, note),
    ...fields,
    tokenPrompt("run-action-token"),
    error, make("div", { class: "buttons" }, keep, make("button", { type: "submit" }, `${verb} run`)));
  const dialog = make("dialog", { "aria-labelledby": "run-action-title" }, form);
  keep.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    try {
      await postChange(form, `/detached-runs/${encodeURIComponent(run.run)}/${action}`, body());
      dialog.close();
      done?.();
    } catch (failure) {
      setText(error, failure.message);
    }
  });
  document.body.append(dialog);
  dialog.showModal();
}
