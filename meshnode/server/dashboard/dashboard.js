// The panels around the mesh graph, and the dashboard's entry point.
"use strict";

// --- consensus ------------------------------------------------------------------------------------------------------

function drawRaft(raft) {
  const alive = new Set(state.members.filter(isPresent).map((one) => one.node_id));
  const voting = raft.voters.filter((id) => alive.has(id)).length, needed = Math.floor(raft.voters.length / 2) + 1;
  const lost = raft.voters.length > 0 && voting < needed;
  setText($("raft-state"), !raft.voters.length ? "no voters known" : lost ? `quorum lost: ${voting} of ${raft.voters.length}` : `${voting} of ${raft.voters.length} voters up`);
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

// --- channels over time -----------------------------------------------------------------------------------------

function sample() {
  const here = state.members.filter(isPresent).map((one) => one.node_id);
  for (const name of CHANNELS) {
    const rates = here.map((id) => state.rates.get(id)?.channels[name]).filter(Boolean);
    const trips = here.map((id) => state.nodes.get(id)?.channels[name]?.rtt_s).filter((one) => one > 0).sort((a, b) => a - b);
    history[name].push({ at: Date.now(), rate: rates.length ? rates.reduce((sum, one) => sum + one.sent, 0) : null, rtt: trips.length ? trips[trips.length >> 1] : null, dropped: rates.reduce((sum, one) => sum + one.dropped, 0) });
    while (history[name][0].at < Date.now() - HISTORY_S * 1000) history[name].shift();
  }
  if (!document.hidden) drawCharts();
}

function drawCharts() {
  sync($("charts"), CHANNELS, (name) => name, (name) => {
    const plot = (kind) => make("figure", {}, make("figcaption", {}, make("span", {}, make("b"), ` ${kind}`), make("span", { class: "max" })), make("svg", { viewBox: "0 0 300 54", preserveAspectRatio: "none", role: "img" }, make("line", { class: "base", x1: 0, x2: 300, y1: 53.5, y2: 53.5 }), make("path", { class: "area" }), make("path", { class: "line" })));
    return make("div", { class: `chart ${name}` }, make("h3", {}, make("i", { "aria-hidden": "true" }), name.replace("_", " ")), plot("messages/s"), plot("round trip"));
  }, (element, name) => {
    const points = history[name];
    plotOne(element.children[1], points.map((one) => [one.at, one.rate]), (value) => count(value), `${name}, messages per second`);
    plotOne(element.children[2], points.map((one) => [one.at, one.rtt]), seconds, `${name}, round trip`);
  });
}

function plotOne(figure, points, text, label) {
  const known = points.filter(([, value]) => value !== null), last = points.at(-1)?.[1] ?? null;
  const most = Math.max(...known.map(([, value]) => value), 0) || 1, now = Date.now();
  const drawn = known.map(([at, value]) => [300 - ((now - at) / (HISTORY_S * 1000)) * 300, 52 - (value / most) * 48]);
  const line = drawn.map(([x, y], i) => `${i ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`).join("");
  const [, area, stroke] = figure.lastChild.children;
  set(stroke, "d", line);
  set(area, "d", line && `${line}L${drawn.at(-1)[0].toFixed(1)} 53L${drawn[0][0].toFixed(1)} 53Z`);
  const value = last === null ? "–" : text(last);
  setText(figure.firstChild.firstChild.firstChild, value);
  const top = Math.max(...known.map(([, value]) => value), 0);
  setText(figure.firstChild.lastChild, top ? `max ${text(top)}` : "");
  set(figure.lastChild, "aria-label", `${label}: now ${value}, max ${top ? text(top) : "–"}`);
}

// --- lists ------------------------------------------------------------------------------------------------------

function drawVariables() {
  const edits = Boolean(state.hello?.edits), latest = new Map(state.changes.map((one) => [one.name, one]));
  setText($("variables-count"), state.variables.length ? `${state.variables.length}` : "");
  $("variables-none").hidden = state.variables.length > 0;
  $("variables").closest(".scroll").hidden = !state.variables.length;
  $("edit-column").hidden = !edits;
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
      const text = plain(one.value);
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

const STEPS = ["candidates", "commitments", "reveals", "vote", "decided"];

function drawRounds() {
  $("rounds-none").hidden = state.rounds.length > 0;
  setText($("rounds-count"), state.rounds.length ? `${state.rounds.filter((one) => one.phase === "decided").length} of ${state.rounds.length} decided` : "");
  sync($("rounds"), state.rounds, (one) => one.id,
    () => make("li", {}, make("div", { class: "row" }, make("b"), make("code", { class: "soft" }), make("span", { class: "pill" })), make("ol", { class: "steps" }, ...STEPS.map((step) => make("li", {}, make("i", { "aria-hidden": "true" }), make("span", {}, step)))), make("ul", { class: "validators" }), make("p", { class: "aside" }), make("p", { class: "certificate" })),
    (item, one) => {
      const [top, steps, validators, about, certificate] = item.children;
      const over = one.phase === "local" || one.phase === "ended", at = STEPS.indexOf(one.phase);
      item.className = `round ${one.phase}`;
      setText(top.children[0], one.program);
      setText(top.children[1], one.id.slice(0, 8));
      setText(top.children[2], { decided: "decided by the mesh", local: "decided locally", ended: "ended undecided", invited: "inviting" }[one.phase] ?? `${one.phase}…`);
      set(top.children[2], "data-state", over ? "bad" : one.phase === "decided" ? "good" : null);
      STEPS.forEach((step, i) => {
        set(steps.children[i], "class", i < at || one.phase === "decided" ? "done" : i === at ? "now" : null);
        set(steps.children[i], "aria-current", i === at ? "step" : null);
      });
      sync(validators, [...one.validators].sort((a, b) => natural(nameOf(a.id), nameOf(b.id))), (each) => each.id, () => make("li", {}, make("i", { "aria-hidden": "true" }), make("span")), (chip, each) => {
        const reported = each.said.length, signed = each.said.includes("decided");
        set(chip, "class", signed ? "signed" : each.said.includes(one.phase) || (one.phase === "vote" && each.votes !== null) ? "spoken" : null);
        setText(chip.lastChild, nameOf(each.id));
        set(chip, "title", `${nameOf(each.id)}: ${each.said.filter((step) => step !== "decided").join(", ") || "no response yet"}${each.votes === null ? "" : `; has seen ${each.votes} votes`}${signed ? "; signed the certificate" : ""}`);
        set(chip, "data-said", reported);
      });
      const facts = [one.candidates ? `${one.candidates} candidates` : "", one.best === null ? "" : `best score ${one.best.toFixed(3)}`, one.phase === "vote" ? `iteration ${Math.max(1, one.iteration)}: ${one.votes} of ${one.quorum} votes` : "", over ? isolate(one.reason) : ""];
      setText(about, facts.filter(Boolean).join(" · "));
      const proof = one.certificate;
      certificate.hidden = !proof;
      if (proof) setText(certificate, `Certificate: ${proof.signers.length} of ${one.validators.length} signed in iteration ${proof.iteration} (${one.quorum} needed) · demos ${one.result.slice(0, 16)}`);
    });
}

function drawSessions() {
  $("sessions-none").hidden = state.sessions.length > 0;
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
    () => make("tr", {}, make("td", { class: "name" }), make("td", { class: "nowrap" }, make("span", { class: "dot", "aria-hidden": "true" }), make("span")), make("td"), ...[0, 0, 0].map(() => make("td", { class: "n" })), make("td", { class: "soft optional nowrap" }), make("td", { class: "soft optional nowrap" }), make("td", { class: "optional nowrap" }), make("td", { class: "optional" })),
    (row, one) => {
      const [name, is, role, tasks, memory, cpu, address, release, app, tags] = row.children;
      const status = nodeStatusOf(one), rates = status && state.rates.get(one.node_id);
      row.className = isPresent(one) ? "" : "gone";
      setTextAndTitle(name, one.name);
      set(is, "data-state", one.state);
      setText(is.lastChild, one.state);
      setText(role, roleOf(one, raft));
      role.className = one.node_id === raft.leader ? "badge" : "";
      setText(tasks, loadOf(one).slots ? `${loadOf(one).busy}/${loadOf(one).slots}` : "–");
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
  $("lately-none").hidden = recentEvents.length > 0;
  sync($("lately"), recentEvents, (one) => one.id, (one) => make("li", {}, one.at ? make("time", { datetime: new Date(one.at).toISOString() }, one.by ? `by ${clock(one.at).slice(0, 5)}` : clock(one.at)) : make("time", {}, "earlier"), make("span", { class: one.tone })), (item, one) => showText(item.lastChild, one.whole, one.text));
}

let frame = 0;
function draw() {
  if (frame) return;
  frame = requestAnimationFrame(() => {
    frame = 0;
    const raft = raftSummary();
    setText($("me"), state.hello?.name ?? "…");
    drawMesh(raft);
    drawTotals();
    drawDetails(raft);
    drawModels();
    drawEcosystems();
    drawRaft(raft);
    drawVariables();
    drawEvaluations();
    drawRounds();
    drawSessions();
    drawMembers(raft);
    drawEvents();
  });
}

// --- startup --------------------------------------------------------------------------------------------------------

function showLink(is, text) {
  set($("link"), "data-state", is);
  setText($("link-text"), text);
}

function connect() {
  const source = new EventSource("/events");
  source.onopen = () => showLink("live", "live");
  source.onmessage = (event) => take(JSON.parse(event.data));
  source.onerror = () => {
    showLink(source.readyState === EventSource.CLOSED ? "lost" : "opening", "connection lost, reconnecting");
    // EventSource does not reconnect after an error response (too many viewers, a proxy).
    if (source.readyState !== EventSource.CLOSED) return;
    void checkSession();
    setTimeout(connect, 3000);
  };
}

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
  initRequestForm();
  void pollCosts();
  void pollDetachedRuns();
  $("filter").addEventListener("input", draw);
  $("details-close").addEventListener("click", () => pick(null));
  $("editor-cancel").addEventListener("click", () => $("editor").close());
  $("restart-cancel").addEventListener("click", () => $("restart").close());
  narrow.addEventListener("change", draw);
  document.addEventListener("visibilitychange", () => document.hidden || drawCharts());
  drawCharts();
  setInterval(sample, 1000);
  connect();
}

start();
