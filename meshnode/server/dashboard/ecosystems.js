// Ecosystems panel: each role's node, statistics and restart button.
"use strict";

const ROLE_STATES = { up: "alive", starting: "suspect", stopping: "suspect", waiting: "suspect", resting: "dead" }; // reuses the member state colors

function drawEcosystems() {
  const roles = [];
  for (const [id, status] of state.nodes) for (const one of status.roles ?? []) roles.push({ ...one, id, key: `${one.role} ${id}` });
  const names = new Set(roles.map((one) => one.role.split(".")[0])), edits = Boolean(state.hello?.edits);
  setText($("ecosystems-count"), names.size ? String(names.size) : "");
  $("ecosystems-card").hidden = !roles.length;
  sync($("role-rows"), roles.sort((a, b) => natural(a.role, b.role) || natural(nameOf(a.id), nameOf(b.id))), (one) => one.key,
    (one) => {
      const button = make("button", { type: "button", class: "quiet", "aria-label": `Restart ${one.role} on ${nameOf(one.id)}` }, "Restart");
      button.addEventListener("click", () => openRestart(one.role, one.id));
      return make("tr", {}, make("td", { class: "name" }), make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), ...["n", "n", "n optional", "n", "n optional", "n"].map((name) => make("td", { class: name })), make("td", {}, button));
    },
    (row, one) => {
      const [role, node, is, calls, failed, skipped, median, restarts, cost, restart] = row.children;
      setText(role, narrow.matches && names.size === 1 ? one.role.slice(one.role.indexOf(".") + 1) : one.role);
      set(role, "title", one.role);
      setTextAndTitle(node, nameOf(one.id));
      set(is, "data-state", ROLE_STATES[one.state]);
      setText(is.lastChild, one.state);
      set(is, "title", one.trouble || null);
      setText(calls, count(one.calls));
      setText(failed, count(one.failed));
      set(failed, "class", one.failed ? "n failures" : "n");
      setText(skipped, count(one.skipped));
      setText(median, seconds(one.p50_s));
      setText(restarts, count(one.restarts));
      setText(cost, one.usd ? usd(one.usd) : "–");
      restart.hidden = !edits;
    });
}

function openRestart(role, id) {
  setText($("restart-title"), `Restart ${isolate(role)} on ${nameOf(id)}?`);
  setText($("restart-error"), "");
  $("restart-prompt").replaceChildren(tokenPrompt("restart-token"));
  $("restart-form").onsubmit = (event) => {
    event.preventDefault();
    void restartRole(role, id);
  };
  $("restart").showModal();
}

async function restartRole(role, node) {
  try {
    await postChange($("restart-form"), "/ecosystems/restart", { role, node });
    $("restart").close();
  } catch (error) {
    setText($("restart-error"), error.message);
  }
}
