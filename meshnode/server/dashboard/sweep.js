// A sweep's table, on its own page and below the heading of each of its jobs.
"use strict";

const sweepOf = (id) => id.match(/^sweep-[0-9a-f]{10}(?=$|\.)/)?.[0];

async function followSweep(id, current) {
  $("sweep-csv").href = `/sweeps/${id}?csv`;
  for (let sweep; !sweep || isUnfinished(sweep); ) {
    try {
      if (!sweep || !document.hidden) drawSweep(sweep = await fetchJson(`/sweeps/${id}`), current);
    } catch (error) {
      if (!sweep) throw error;
      setText($("sweep-note"), "not updating: the node is not responding");
    }
    await new Promise((wake) => setTimeout(wake, POLL_MS + 5 * sweep.members.length)); // each member is read
  }
}

function drawSweep(sweep, current) {
  const headings = [...sweep.names, "status", "score", "score from", "cost", "time", "host", "run"];
  $("sweep").hidden = false;
  setText($("sweep-title"), `Sweep ${sweep.name || sweep.run}`);
  drawWarnings($("sweep-warnings"), current !== sweep.run ? [] : [...new Set(sweep.members.flatMap((one) => one.warnings))]);
  setText($("sweep-note"), `${sweep.status}${sweep.reason ? `: ${sweep.reason}` : ""} · spent ${usd(sweep.spent_usd)}${sweep.unconfirmed_usd ? ` (plus ${usd(sweep.unconfirmed_usd)} unconfirmed)` : ""}${sweep.budget ? ` of ${usd(sweep.budget)}` : ""}${sweep.pause ? ` · ${sweep.pause.advice}` : ""}`);
  $("sweep-names").replaceChildren(...headings.map((name) => make("th", { scope: "col" }, name)));
  sync($("sweep-rows"), sweep.members, (one) => `${one.run} ${headings.length}`,
    (one) => make("tr", {}, ...headings.slice(1).map(() => make("td")), make("td", { class: "nowrap" }, one.run === current ? "this job" : make("a", { href: addressOf(one.run, "") }, one.run))),
    (row, one) => {
      const figures = [one.status, one.score === null ? "–" : formatJobScore(one.score), one.score_from, one.cost_usd === null ? "–" : usd(one.cost_usd), seconds(one.seconds), one.host];
      [...sweep.names.map((name) => one.values[name] ?? "?"), ...figures].forEach((text, at) => showText(row.children[at], text));
      set(row, "title", one.reason || null);
    });
}
