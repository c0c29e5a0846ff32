// Ecosystems: each role where it runs, how it does, and a button that starts it anew.
"use strict";

const ROLE_STATES = { up: "alive", starting: "suspect", stopping: "suspect", waiting: "suspect", resting: "dead" }; // in the colours of members

function drawEcosystems() {
  const roles = [];
  for (const [id, glance] of state.nodes) for (const one of glance.roles ?? []) roles.push({ ...one, id, key: `${one.role} ${id}` });
  const names = new Set(roles.map((one) => one.role.split(".")[0])), edits = Boolean(state.hello?.edits);
  say($("ecosystems-count"), names.size ? String(names.size) : "");
  $("ecosystems-none").hidden = roles.length > 0;
  $("role-rows").closest(".scroll").hidden = !roles.length;
  sync($("role-rows"), roles.sort((a, b) => natural(a.role, b.role) || natural(nameOf(a.id), nameOf(b.id))), (one) => one.key,
    (one) => {
      const button = make("button", { type: "button", class: "quiet", "aria-label": `Restart ${one.role} on ${nameOf(one.id)}` }, "Restart");
      button.addEventListener("click", () => openRestart(one.role, one.id));
      return make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n", "n", "n optional", "n", "n optional", "n"].map((name) => make("td", { class: name })), make("td", {}, button));
    },
    (row, one) => {
      const [role, node, is, calls, failed, skipped, median, restarts, cost, restart] = row.children;
      say(role, narrow.matches && names.size === 1 ? one.role.slice(one.role.indexOf(".") + 1) : one.role);
      set(role, "title", one.role);
      sayWhole(node, nameOf(one.id));
      set(is, "data-state", ROLE_STATES[one.state]);
      say(is.lastChild, one.state);
      set(is, "title", one.trouble || null);
      say(calls, count(one.calls));
      say(failed, count(one.failed));
      set(failed, "class", one.failed ? "n failures" : "n");
      say(skipped, count(one.skipped));
      say(median, seconds(one.p50_s));
      say(restarts, count(one.restarts));
      say(cost, one.usd ? usd(one.usd) : "–");
      restart.hidden = !edits;
    });
}

function openRestart(role, id) {
  say($("restart-title"), `Restart ${own(role)} on ${nameOf(id)}?`);
  say($("restart-error"), "");
  $("restart-token").value = token;
  $("restart-form").onsubmit = (event) => {
    event.preventDefault();
    void restartRole(role, id);
  };
  $("restart").showModal();
}

async function restartRole(role, node) {
  token = $("restart-token").value.trim();
  try {
    const answer = await fetch("/ecosystems/restart", { method: "POST", headers: { authorization: `Bearer ${token}`, "content-type": "application/json" }, body: JSON.stringify({ role, node }) });
    if (answer.ok) return $("restart").close();
    if (answer.status === 401) token = "";
    say($("restart-error"), answer.status === 401 ? "That is not this node's token." : (await answer.json()).error.message);
  } catch {
    say($("restart-error"), "The node does not answer.");
  }
}
