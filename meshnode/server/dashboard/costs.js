// What the mesh's models have cost, what they may cost, and what calls wait for.
"use strict";

const COSTS_MS = 5000;

// "500 a minute, $50 a day, $12.31 of it spent"
function allowed(one) {
  const parts = [[one.requests_per_minute, "a minute"], [one.tokens_per_minute, "tokens a minute"], [one.parallel, "at once"]];
  const told = parts.filter(([amount]) => amount).map(([amount, what]) => `${whole(amount)} ${what}`);
  if (one.budget_usd) told.push(`${usd(one.budget_usd)}${one.budget_per === "ever" ? "" : ` a ${one.budget_per}`}, ${usd(one.spent_usd ?? 0)} of it spent`);
  return `${told.join(", ")}${one.learned ? " (learned from its server)" : ""}`;
}

function drawCosts(spent, { limits, waiting }) {
  const rows = new Map(spent.map((one) => [`model ${one.model}`, { name: one.model, ...one }]));
  for (const one of limits) {
    const key = `${one.for} ${one.name}`;
    rows.set(key, { name: one.for === "model" ? one.name : key, ...rows.get(key), limit: allowed(one) });
  }
  $("costs").hidden = !rows.size;
  sync($("cost-rows"), [...rows.values()], (one) => one.name,
    () => make("tr", {}, ...["name", "n", "n", "n optional", "soft"].map((name) => make("td", { class: name }))),
    (row, one) => {
      const [name, money, calls, tokens, limit] = row.children;
      say(name, one.name);
      set(name, "title", one.name);
      say(money, one.calls && one.unpriced_calls < one.calls ? usd(one.usd) : "–");
      set(money, "title", one.unpriced_calls ? `the price of ${whole(one.unpriced_calls)} calls is not known` : null);
      say(calls, one.calls ? whole(one.calls) : "–");
      say(tokens, one.calls ? `${count(one.prompt_tokens)} + ${count(one.completion_tokens)}` : "–");
      say(limit, one.limit ?? "");
    });
  say($("costs-waiting"), Object.entries(waiting).map(([what, calls]) => `${whole(calls)} ${calls === 1 ? "call waits" : "calls wait"} for ${own(what)}`).join("; "));
}

async function keepCosts() {
  for (;;) {
    if (!document.hidden && state.models.length) {
      try {
        const answers = await Promise.all(["/models/spent", "/models/limits"].map((path) => fetch(path)));
        if (answers.every((one) => one.ok)) drawCosts(...(await Promise.all(answers.map((one) => one.json()))));
      } catch { /* the node is away: the page says so, and what was known stays */ }
    }
    await new Promise((wake) => setTimeout(wake, state.models.length ? COSTS_MS : 500));
  }
}
