// Spend and budgets panel: the spend of each model, all limits, and the calls that wait for them.
"use strict";

// Format a limit, e.g. "500 requests/min, $50 per day, $12.31 spent".
function formatLimit(one) {
  const parts = [[one.requests_per_minute, "requests/min"], [one.tokens_per_minute, "tokens/min"], [one.parallel, "concurrent"]];
  const displayed = parts.filter(([amount]) => amount).map(([amount, what]) => `${formatNumber(amount)} ${what}`);
  if (one.budget_usd) displayed.push(`${usd(one.budget_usd)}${one.budget_per === "ever" ? "" : ` per ${one.budget_per}`}, ${usd(one.spent_usd ?? 0)} spent`);
  if (one.lost_usd) displayed.push(`${usd(one.lost_usd)} in lost leases`);
  return `${displayed.join(", ")}${one.learned ? " (learned from the server)" : ""}`;
}

function drawCosts(spent, { limits, waiting }) {
  // A crash leaves its requests' cost with their run, but without a model.
  const rows = new Map(spent.map((one) => [`model ${one.model}`, { name: one.model || "interrupted requests", ...one }]));
  for (const one of limits) {
    const key = `${one.for} ${one.name}`;
    const limit = [rows.get(key)?.limit, formatLimit(one)].filter(Boolean).join("; ");
    const kind = one.for === "run" && one.name.startsWith("sweep-") ? "sweep" : one.for;
    rows.set(key, { name: one.for === "model" ? one.name : one.run_name ? `${kind} ${one.run_name}` : key, ...rows.get(key), limit, ...(one.budget_usd && { budget: one }) });
  }
  $("costs").hidden = !rows.size;
  sync($("cost-rows"), [...rows].map(([key, one]) => ({ ...one, key })), (one) => one.key,
    () => make("tr", {}, ...["name", "n", "n", "n optional"].map((name) => make("td", { class: name })), make("td", { class: "soft" }, make("span"), make("progress"))),
    (row, one) => {
      const [name, money, calls, tokens, limit] = row.children;
      setText(name, one.name);
      set(name, "title", one.budget?.run_name ? `${one.name} (${one.budget.name})` : one.name);
      setText(money, one.unpriced_calls < one.calls || one.unconfirmed_usd ? spentOf({ ...one, unpriced_calls: 0 }) : one.budget ? usd(one.budget.spent_usd ?? 0) : "–");
      set(money, "title", one.unpriced_calls ? `the price of ${counted(one.unpriced_calls, "call")} is unknown` : null);
      setText(calls, one.calls ? formatNumber(one.calls) : "–");
      setText(tokens, one.calls ? `${count(one.prompt_tokens)} + ${count(one.completion_tokens)}` : "–");
      setText(limit.firstChild, one.limit ?? "");
      drawBudget(limit.lastChild, one.budget?.spent_usd, one.budget?.budget_usd, one.name);
    });
  setText($("costs-waiting"), Object.entries(waiting).map(([what, calls]) => `${formatNumber(calls)} ${calls === 1 ? "call" : "calls"} waiting for ${isolate(what)}`).join("; "));
}
