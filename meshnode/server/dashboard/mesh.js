// The page /mesh: the panels around the graph, and its entry point.
"use strict";

// --- consensus ------------------------------------------------------------------------------------------------------

function drawRaft(raft) {
  const alive = new Set(state.members.filter(isPresent).map((one) => one.node_id));
  const voting = raft.voters.filter((id) => alive.has(id)).length, needed = Math.floor(raft.voters.length / 2) + 1;
  const lost = raft.voters.length > 0 && voting < needed;
  setText($("raft-state"), !raft.voters.length ? "no voters known" : lost ? `quorum lost: ${voting} of ${raft.voters.length}` : `${voting} of ${counted(raft.voters.length, "voter")} up`);
  set($("raft-state"), "data-state", lost || !raft.leader ? "bad" : "live");
  drawStats($("raft-figures"), [["leader", raft.leader ? nameOf(raft.leader) : "none"], ["term", count(raft.term)], ["committed", raft.commit === null ? "–" : String(raft.commit)]]);
  const shownIds = [...raft.voters, ...raft.learners].sort((a, b) => natural(nameOf(a), nameOf(b))).slice(0, 15);
  sync($("raft-logs"), shownIds, (id) => id,
    () => make("li", {}, make("span", { class: "name" }), make("span", { class: "what" }), make("span", { class: "cells", "aria-hidden": "true" }, make("i", { class: "committed" }), make("i")), make("span", { class: "behind" })),
    (row, id) => {
      const status = nodeStatusOf(state.members.find((one) => one.node_id === id)), top = raft.commit ?? 0;
      const what = id === raft.leader ? "leader" : raft.voters.includes(id) ? "voter" : "learner";
      row.className = `${what}${alive.has(id) ? "" : " gone"}`;
      setTextAndTitle(row.children[0], nameOf(id));
      setText(row.children[1], what);
      // The last cell is the newest entry of the mesh; sixteen cells are shown.
      const reach = (index) => (status ? `${Math.max(0, Math.min(1, 1 - (top - (index ?? 0)) / 16)) * 100}%` : 0);
      row.children[2].children[0].style.width = reach(status?.commit_index);
      row.children[2].children[1].style.width = reach(status?.applied_index);
      const behind = status ? Math.max(0, top - status.applied_index) : null;
      setText(row.children[3], behind === null ? "?" : behind ? `−${count(behind)}` : "in sync");
    });
}

// --- lists ------------------------------------------------------------------------------------------------------

function drawVariables() {
  const edits = Boolean(state.hello?.edits), latest = new Map(state.changes.map((one) => [one.name, one]));
  setText($("variables-count"), state.variables.length ? `${state.variables.length}` : "");
  $("variables-card").hidden = !state.variables.length;
  $("edit-column").hidden = !edits;
  $("edits-off").hidden = edits;
  sync($("variables"), state.variables, (one) => one.name,
    (one) => {
      const button = make("button", { type: "button", class: "quiet", "aria-label": `Edit ${one.name}` }, "Edit");
      button.addEventListener("click", () => openEditor(one.name));
      return make("tr", {}, make("td"), make("td", { class: "value" }), make("td", { class: "soft optional" }), make("td", { class: "n soft optional" }), make("td", { class: "n soft" }), make("td", { class: "n" }, button));
    },
    (row, one) => {
      const [name, value, allowed, version, changed, edit] = row.children;
      set(row, "title", one.description || null);
      setText(name, one.name);
      const text = one.text ?? plain(one.value);
      if (value.displayed !== undefined && value.displayed !== text) {
        row.classList.remove("fresh");
        void row.offsetWidth; // force a reflow to restart the animation
        row.classList.add("fresh");
      }
      showText(value, text);
      showText(allowed, allowedOf(one));
      setText(version, String(one.version));
      const change = latest.get(one.name);
      setText(changed, change?.wall_ms ? ago(change.wall_ms) : "");
      edit.hidden = !edits;
    });
}

function allowedOf(one) {
  if (one.choices.length) return one.choices.map(isolate).join(", ");
  const range = [one.ge !== null ? `from ${one.ge}` : "", one.le !== null ? `to ${one.le}` : ""].filter(Boolean).join(" ");
  return `${one.type}${range ? ` ${range}` : ""}`;
}

function drawSessions() {
  $("sessions-card").hidden = !state.sessions.length;
  setText($("sessions-count"), state.sessions.length ? String(state.sessions.length) : "");
  sync($("sessions"), state.sessions, (one) => one.key,
    () => make("li", {}, make("div", { class: "row" }, make("b"), make("span", { class: "soft" })), make("progress", { max: 1 }), make("div", { class: "aside" })),
    (item, one) => {
      const [top, bar, under] = item.children;
      setText(top.firstChild, truncate(one.metadata.name ?? one.key));
      setText(top.lastChild, `${Math.ceil(one.left_s)} s of ${Math.round(one.ttl_s)} s left`);
      bar.value = Math.min(1, one.left_s / one.ttl_s);
      set(bar, "aria-label", `Time left in session ${one.key}`);
      setText(under, `from ${nameOf(one.owner)}${one.variables.length ? `, variables: ${one.variables.slice(0, 4).join(", ")}${one.variables.length > 4 ? ` and ${one.variables.length - 4} more` : ""}` : ""}`);
    });
}

function drawMembers(raft) {
  const wanted = $("filter").value.trim().toLowerCase();
  $("filter").hidden = state.members.length <= 12;
  const tally = {};
  for (const one of state.members) tally[one.state] = (tally[one.state] ?? 0) + 1;
  const versions = {}; // node count per app version
  for (const one of state.members.filter(isPresent)) if (one.app) versions[one.app] = (versions[one.app] ?? 0) + 1;
  const usual = Object.keys(versions).sort((a, b) => versions[b] - versions[a] || natural(b, a))[0];
  const differing = Object.keys(versions).length > 1 ? [`${Object.keys(versions).length} app versions`] : [];
  setText($("members-count"), [...Object.entries(tally).map(([name, n]) => `${n} ${name}`), ...differing].join(", "));
  const text = (one) => [one.name, one.state, routeOf(one), roleOf(one, raft), one.release, one.app, ...Object.entries(one.tags).map(([k, v]) => `${k}=${v}`), ...one.programs].join(" ").toLowerCase();
  const rows = state.members.filter((one) => !wanted || text(one).includes(wanted)).slice(0, 300);
  sync($("member-rows"), rows, (one) => one.node_id,
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), make("td"), ...[0, 0, 0, 0].map(() => make("td", { class: "n" })), make("td", { class: "soft optional nowrap" }), make("td", { class: "soft optional nowrap" }), make("td", { class: "optional nowrap" }), make("td", { class: "optional" })),
    (row, one) => {
      const [name, is, role, tasks, jobs, memory, cpu, address, release, app, tags] = row.children;
      const status = nodeStatusOf(one), rates = status && state.rates.get(one.node_id);
      row.className = isPresent(one) ? "" : "gone";
      setTextAndTitle(name, one.name);
      set(is, "data-state", one.state);
      setText(is.lastChild, one.state);
      setText(role, roleOf(one, raft));
      role.className = one.node_id === raft.leader ? "badge" : "";
      setText(tasks, loadOf(one).slots ? `${loadOf(one).busy}/${loadOf(one).slots}` : "–");
      setText(jobs, status?.job_slots ? `${status.jobs}/${status.job_slots}` : "–");
      setText(memory, status ? bytes(status.memory_bytes) : "–");
      setText(cpu, rates ? `${(rates.cpu * 100).toFixed(1)} %` : "–");
      setText(address, routeOf(one));
      setText(release, one.release);
      setText(app, one.app || "–");
      app.className = `optional nowrap ${one.app && one.app !== usual ? "differs" : "soft"}`;
      sync(tags, [...Object.entries(one.tags).map(([k, v]) => `${k}=${v}`), ...one.programs], (tag) => tag, (tag) => make("span", { class: "tag" }, tag), (element, tag) => {
        const why = status?.unbuilt?.[tag];
        element.className = why ? "tag failures" : "tag";
        element.title = why ? `failed to build on this node: ${why}` : "";
      });
    });
}

function clock(ms) {
  return new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hour12: false });
}

function drawEvents() {
  $("lately-card").hidden = !recentEvents.length;
  sync($("lately"), recentEvents, (one) => one.id, (one) => make("li", {}, one.at ? make("time", { datetime: new Date(one.at).toISOString() }, one.by ? `by ${clock(one.at).slice(0, 5)}` : clock(one.at)) : make("time", {}, "earlier"), make("span", { class: one.tone })), (item, one) => showText(item.lastChild, one.whole, one.text));
}

function drawPage() {
  const raft = raftSummary();
  drawMesh(raft);
  drawTotals();
  drawDetails(raft);
  drawRaft(raft);
  drawEvents();
  drawMembers(raft);
  drawVariables();
  drawSessions();
  drawEcosystems();
  drawAdvice(state.advice);
}

// --- startup --------------------------------------------------------------------------------------------------------

function start() {
  initTheme();
  for (const name of shown) {
    const button = make("button", { type: "button", class: name, "aria-pressed": "true" }, make("i", { "aria-hidden": "true" }), name.replace("_", " "));
    button.addEventListener("click", () => {
      if (!shown.delete(name)) shown.add(name);
      set(button, "aria-pressed", String(shown.has(name)));
      draw();
    });
    $("legend").append(button);
  }
  follow("advice");
  $("filter").addEventListener("input", draw);
  $("details-close").addEventListener("click", () => pick(null));
  $("editor-cancel").addEventListener("click", () => $("editor").close());
  $("restart-cancel").addEventListener("click", () => $("restart").close());
  narrow.addEventListener("change", draw);
  document.addEventListener("visibilitychange", () => document.hidden || drawCharts());
  setInterval(sample, 1000);
  connect();
}

start();
